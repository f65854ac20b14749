//! The flags of `nydusify profile`.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, anyhow, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use nydus_convert::nydusify::fetch::PlatformFilter;
use nydus_convert::nydusify::index::{self, Tagging};
use nydus_convert::nydusify::profile::{self, Attached, Container, Recording, Request, Source, Volume};
use nydus_convert::nydusify::progress::Progress;
use nydus_convert::oci::Platform;
use nydus_convert::prefetch::file_list::PrefetchFile;
use nydus_host::input;
use nydus_host::space::Size;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::SigningKey;

use crate::endpoint::{self, Endpoint, WorkDir, with_auth_hint};
use crate::flags::Backend;
use crate::mount::sibling;

const RECORDING: &str = "Recording a start, which is the default and needs root";
const ELSEWHERE: &str = "Other sources of the profile";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("elsewhere").conflicts_with_all(["command", "until", "env", "volume", "host_network"]))]
pub(crate) struct Profile {
    /// Image in a registry, converted or not
    image: Reference,
    /// Private key of the signed index, for an image that is not converted; one without an index gets that too
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Push a converted image with its profile under this tag [default: the image's own]
    #[arg(long, value_parser = tag)]
    tag: Option<String>,
    /// Select this platform of an image index [default: this machine's]
    #[arg(long)]
    platform: Option<Platform>,
    /// Do not check the certificate of the registry; plain HTTP is tried as well
    #[arg(long, aliases = ["source-insecure", "target-insecure"])]
    insecure: bool,
    /// Use plain HTTP
    #[arg(long)]
    plain_http: bool,
    /// Directory for temporary files; made and removed again if it does not exist
    #[arg(long, env = "WORK_DIR", default_value = "./tmp")]
    work_dir: PathBuf,

    /// Run this in place of the image's entry point and command
    #[arg(last = true)]
    command: Vec<String>,
    /// End when the container prints this [default: when it exits, or has read nothing for 30 s]
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new(), help_heading = RECORDING)]
    until: Option<String>,
    /// Set a variable in the container; without a value, to the one that it has here
    #[arg(short, long, value_name = "NAME[=VALUE]", value_parser = variable, help_heading = RECORDING)]
    env: Vec<String>,
    /// Show a file or directory of this machine in the container
    #[arg(long, value_name = "SOURCE:DESTINATION[:ro]", help_heading = RECORDING)]
    volume: Vec<Volume>,
    /// Give the container this machine's network [default: only a loopback interface]
    #[arg(long, help_heading = RECORDING)]
    host_network: bool,
    /// The OCI runtime
    #[arg(long, default_value = "runc", help_heading = RECORDING)]
    runtime: PathBuf,
    /// The nydusd program [default: beside this program, else on PATH]
    #[arg(long, env = "NYDUSD", help_heading = RECORDING)]
    nydusd: Option<PathBuf>,

    /// Take what the image's containers have read on this node
    #[arg(long, group = "elsewhere", help_heading = ELSEWHERE)]
    from_node: bool,
    /// Take the output of `nydusctl profile`, or one path per line; - is standard input
    #[arg(long, value_name = "FILE", group = "elsewhere", help_heading = ELSEWHERE)]
    from_file: Option<PathBuf>,
    /// Inherit the profile of an earlier version
    #[arg(long, value_name = "IMAGE", group = "elsewhere", help_heading = ELSEWHERE)]
    from_image: Option<Reference>,

    #[command(flatten, next_help_heading = RECORDING)]
    backend: Backend,
}

fn tag(text: &str) -> Result<String, &'static str> {
    let is_tag = format!("image:{text}")
        .parse::<Reference>()
        .is_ok_and(|parsed| parsed.target() == text);
    if is_tag {
        Ok(text.to_owned())
    } else {
        Err("give only a tag, such as 1.2-nydus; the repository stays the same")
    }
}

fn variable(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some(("", _)) => Err("the name is missing".into()),
        Some(_) => Ok(text.to_owned()),
        None => std::env::var(text)
            .map(|value| format!("{text}={value}"))
            .map_err(|error| error.to_string()),
    }
}

impl Profile {
    fn endpoint(&self, image: &Reference) -> Endpoint {
        Endpoint {
            plain_http: self.plain_http,
            ..Endpoint::registry(image, self.insecure)
        }
    }

    /// Returns where the profile comes from: an earlier image, a file, this node, or by default a recorded container
    /// start.
    async fn source(&self) -> anyhow::Result<Source> {
        if let Some(earlier) = &self.from_image {
            return Ok(Source::Earlier(
                earlier.clone(),
                self.endpoint(earlier).target().await.context("--from-image")?,
            ));
        }
        if let Some(path) = &self.from_file {
            return read_list(path)
                .map(Source::Files)
                .with_context(|| format!("--from-file {}", path.display()));
        }
        if self.from_node {
            return ask_node(&self.image).await.map(Source::Files).context("--from-node");
        }
        let container = Container {
            runtime: self.runtime.clone(),
            command: self.command.clone(),
            env: self.env.clone(),
            volumes: self.volume.clone(),
            host_network: self.host_network,
            until: self.until.clone(),
        };
        Ok(Source::Start(Box::new(Recording {
            container,
            nydusd: self.nydusd.clone().unwrap_or_else(|| sibling("nydusd")),
            insecure: self.insecure,
            credential: endpoint::account(&self.image).await,
            store: self.backend.bucket()?,
        })))
    }
}

fn read_list(path: &Path) -> anyhow::Result<Vec<PrefetchFile>> {
    let text = match path.to_str() {
        Some("-") => input::read_stream(std::io::stdin(), input::MAX_LIST)?,
        _ => input::read_named(path, input::MAX_LIST)?,
    };
    let files = PrefetchFile::list(&text)?;
    ensure!(!files.is_empty(), "it lists no absolute path");
    Ok(files)
}

async fn ask_node(image: &Reference) -> anyhow::Result<Vec<PrefetchFile>> {
    let program = sibling("nydusctl");
    let mut command = tokio::process::Command::new(&program);
    let asked = command
        .arg("profile")
        .arg(image.to_string())
        .stdin(Stdio::null())
        .output()
        .await;
    let output = asked.with_context(|| format!("starting {}", program.display()))?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}; if the snapshotter has another configuration, pipe `nydusctl profile` with its flags into --from-file -",
        complaint
            .lines()
            .last()
            .unwrap_or_default()
            .trim_start_matches("Error: ")
    );
    Ok(PrefetchFile::list(&output.stdout)?)
}

/// Indexes all platforms, as `nydusify index` does, unless `--platform` limits the command to one.
async fn index_other_platforms(
    flags: &Profile,
    request: &Request,
    platforms: &[Platform],
    progress: &Progress,
) -> anyhow::Result<()> {
    let Request {
        image,
        location,
        key: Some(key),
        work_dir,
        ..
    } = request
    else {
        return Ok(());
    };
    if flags.platform.is_some() {
        for platform in platforms {
            tracing::warn!(
                "{image} has no signed index for {platform}, so those nodes unpack it; `nydusify index` adds one"
            );
        }
    } else if !platforms.is_empty() {
        let wanted = PlatformFilter::Platforms(platforms.to_vec());
        let indexed = index::index(image, location, &wanted, key, Tagging::IfNeeded, work_dir, progress).await?;
        crate::index::report(image, key, indexed);
    }
    Ok(())
}

/// Runs `nydusify profile`, which attaches a startup profile to an image and indexes its other platforms.
pub(crate) async fn run(flags: &Profile, progress: &Progress) -> anyhow::Result<()> {
    let image = &flags.image;
    let endpoint = flags.endpoint(image);
    let key = flags
        .key
        .as_deref()
        .map(SigningKey::read)
        .transpose()
        .context("--key")?;
    let source = flags.source().await?;
    let interrupted = crate::shutdown()?;
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;
    let request = Request {
        image: image.clone(),
        location: endpoint.target().await?,
        wanted: PlatformFilter::of(false, flags.platform.as_slice()),
        key,
        tag: flags.tag.clone(),
        source,
        work_dir: work_dir.path.clone(),
    };

    let attaching = async {
        let attached = profile::attach(&request, progress).await?;
        let indexed = index_other_platforms(flags, &request, &attached.unindexed, progress).await;
        indexed
            .context("the profile is attached, but the other platforms are not indexed; --platform leaves them out")?;
        anyhow::Ok(attached)
    };
    let attached = tokio::select! {
        attached = Box::pin(attaching) => attached,
        () = interrupted => Err(anyhow!("interrupted; run the command again")),
    };

    let attached = attached.map_err(|error| with_auth_hint(error, &[&endpoint]));
    let Attached {
        digest, chunks, bytes, ..
    } = attached.with_context(|| format!("attaching a profile to {image}"))?;
    tracing::info!(
        digest,
        tag = flags.tag,
        "{image} has a startup profile of {chunks} chunks, {} to fetch",
        Size(bytes)
    );
    Ok(())
}
