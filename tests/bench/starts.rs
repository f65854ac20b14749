//! Time and bytes from the pull until a container's command exits, over the link. It alternates between a plain image
//! on overlayfs, Shoal with and without mirror and profile, and another snapshotter (`OTHER_SNAPSHOTTER`,
//! `OTHER_NYDUSD`). `STARTS` selects rows by their [keys](CASES). The directory `TRACES` gets the trace of each row's
//! last start.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nydus_tests::node::runner::Runner;
use nydus_tests::node::{Alternative, Node, Setup, SwarmSettings, cache};
use nydus_tests::process::{self, run as run_command};
use nydusd_api::Client;

use crate::fixture::{Fixture, LINK, Variant, Workload};
use crate::series::Series;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stack {
    Overlayfs,
    Other,
    Direct,
    Mirror,
    /// The second node of a cluster whose first has run the image, and uploads at 1 Gbit/s.
    SecondNode,
}

/// One row of the table.
struct Case {
    key: &'static str,
    name: &'static str,
    stack: Stack,
    variant: Variant,
    profile: bool,
}

const fn case(key: &'static str, name: &'static str, stack: Stack, variant: Variant, profile: bool) -> Case {
    Case {
        key,
        name,
        stack,
        variant,
        profile,
    }
}

const CASES: [Case; 10] = [
    case(
        "oci",
        "OCI image on overlayfs",
        Stack::Overlayfs,
        Variant::Source,
        false,
    ),
    case(
        "other-bare",
        "OTHER_SNAPSHOTTER, no prefetch table",
        Stack::Other,
        Variant::Bare,
        false,
    ),
    case("other", "OTHER_SNAPSHOTTER", Stack::Other, Variant::Nydus, false),
    case("bare", "Shoal, no prefetch table", Stack::Direct, Variant::Bare, false),
    case("direct", "Shoal", Stack::Direct, Variant::Nydus, false),
    case("profile", "Shoal, profile", Stack::Direct, Variant::Nydus, true),
    case(
        "next",
        "Shoal, profile of the previous tag",
        Stack::Direct,
        Variant::Next,
        true,
    ),
    case("mirror", "Shoal, mirror", Stack::Mirror, Variant::Nydus, false),
    case(
        "mirror-profile",
        "Shoal, mirror and profile",
        Stack::Mirror,
        Variant::Nydus,
        true,
    ),
    case("second", "Shoal, second node", Stack::SecondNode, Variant::Nydus, false),
];

#[derive(Default)]
struct Row {
    pull: Series,
    create: Series,
    /// From the container's start to its end.
    run: Series,
    /// Create and run.
    first: Series,
    total: Series,
    /// Create and run once more.
    second: Series,
    /// From the registry, headers included.
    megabytes: Series,
    requests: Series,
    /// CPU seconds of nydusd, for both runs.
    cpu: Series,
    /// Resident MB of nydusd, the snapshotter and the mirror.
    memory: [Series; 3],
}

/// The results of an unmeasured first start.
struct Learned {
    profiles: PathBuf,
    /// Stored bytes of the chunks that it read.
    touched: u64,
    pieces: u64,
}

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let other = std::env::var_os("OTHER_SNAPSHOTTER").zip(std::env::var_os("OTHER_NYDUSD"));
    let other = other.map(|(snapshotter, nydusd)| Alternative {
        snapshotter: snapshotter.into(),
        nydusd: nydusd.into(),
    });
    let all = CASES.map(|case| case.key);
    let keys = std::env::var("STARTS").unwrap_or_else(|_| all.join(","));
    let keys: Vec<&str> = keys.split(',').collect();
    ensure!(
        keys.iter().all(|key| all.contains(key)),
        "`STARTS` is {keys:?}; there are {}",
        all.join(", ")
    );
    let is_picked = |case: &&Case| keys.contains(&case.key) && (case.stack != Stack::Other || other.is_some());
    let cases: Vec<&Case> = CASES.iter().filter(is_picked).collect();
    if cases.iter().any(|case| case.variant == Variant::Next) {
        fixture.rebuild().await?;
    }
    if cases.iter().any(|case| case.variant == Variant::Bare) {
        fixture.convert_bare()?;
    }
    for (number, workload) in fixture.workloads.iter().enumerate() {
        let learned = learn(fixture, workload, &fixture.dir(&format!("learn-{number}"))?).await?;
        let trial = Trial {
            fixture,
            workload,
            learned: &learned,
            other: other.as_ref(),
        };
        let mut rows: Vec<Row> = cases.iter().map(|_| Row::default()).collect();
        for round in 0..fixture.rounds {
            for (case, row) in cases.iter().zip(&mut rows) {
                let dir = fixture.dir(&format!("{}-{number}-{round}", case.key))?;
                trial
                    .measure(case, row, &dir)
                    .await
                    .with_context(|| format!("{}: `{}`", case.name, workload.name))?;
            }
        }
        print(workload, &learned, &cases, &rows);
    }
    Ok(())
}

async fn learn(fixture: &Fixture, workload: &Workload, dir: &Path) -> Result<Learned> {
    let mut node = Node::start(
        dir,
        &Setup {
            direct: true,
            ..fixture.setup()
        },
    )?;
    let runner = fixture.runner(&node.containerd, "nydus").await?;
    let image = fixture.throttled_name(Variant::Nydus);
    runner.pull(&image).await?;
    runner.time(&image, &workload.command).await?;
    let read = api(&mut node)?.prefetch_metrics(None).await?;
    let profiles = dir.join("cache/profiles");
    node.snapshotter.wait_until(|| cache::has_profile(&profiles))?;
    Ok(Learned {
        profiles,
        touched: read.hit_bytes + read.missed_bytes,
        pieces: read.read_pieces,
    })
}

/// Returns where a mirror serves the cluster's profile of the image.
fn profile_path(fixture: &Fixture) -> Result<String> {
    let image = format!("docker://{}", fixture.throttled_name(Variant::Nydus));
    let manifest = run_command(Command::new("skopeo").args(["inspect", "--raw", "--tls-verify=false", &image]))?;
    let manifest: serde_json::Value = serde_json::from_str(&manifest)?;
    let blob = manifest["layers"][0]["digest"]
        .as_str()
        .context("the image has no layer")?;
    Ok(format!("/v2/image/profiles/{blob}?ns={}", fixture.throttle.host))
}

fn api(node: &mut Node) -> Result<Client> {
    let socket = node.dir.join("snap/socket/shared/api.sock");
    node.snapshotter
        .wait_until(|| std::os::unix::net::UnixStream::connect(&socket).is_ok())?;
    Ok(Client::new(&socket))
}

struct Trial<'t> {
    fixture: &'t Fixture,
    workload: &'t Workload,
    learned: &'t Learned,
    other: Option<&'t Alternative>,
}

impl Trial<'_> {
    async fn measure(&self, case: &Case, row: &mut Row, dir: &Path) -> Result<()> {
        let fixture = self.fixture;
        let image = self.fixture.throttled_name(case.variant);
        let mut setup = Setup {
            direct: matches!(case.stack, Stack::Other | Stack::Direct),
            ..fixture.setup()
        };
        let mut neighbor = None;
        match case.stack {
            Stack::Overlayfs => {
                let containerd = setup.plain_containerd(dir)?;
                return self
                    .start(&fixture.runner(&containerd, "overlayfs").await?, &image, row)
                    .await;
            }
            Stack::Other => setup.alternative = self.other.cloned(),
            Stack::SecondNode => {
                let member = SwarmSettings {
                    upload_rate: 125_000_000,
                    ..SwarmSettings::new(dir, &[])?
                };
                setup.member = Some(SwarmSettings::new(dir, std::slice::from_ref(&member.listen))?);
                let first = neighbor.insert(Node::start(
                    &dir.join("1"),
                    &Setup {
                        member: Some(member),
                        ..setup.clone()
                    },
                )?);
                self.start(
                    &fixture.runner(&first.containerd, "nydus").await?,
                    &image,
                    &mut Row::default(),
                )
                .await?;
                let path = profile_path(fixture)?;
                let has_profile = || {
                    first
                        .mirror
                        .get(&path, &[])
                        .map(|answer| answer.status == 200 && !answer.body.is_empty())
                };
                first.mirror.until("the profile", has_profile)?;
            }
            Stack::Direct | Stack::Mirror => {}
        }
        let dir = dir.join("n");
        std::fs::create_dir_all(dir.join("cache"))?;
        if case.profile {
            run_command(
                Command::new("cp")
                    .arg("-r")
                    .arg(&self.learned.profiles)
                    .arg(dir.join("cache")),
            )?;
        }
        let mut node = Node::start(&dir, &setup)?;
        neighbor
            .iter()
            .chain(neighbor.as_ref().map(|_| &node))
            .try_for_each(|node| node.mirror.wait_for_members(2))?;
        let runner = fixture.runner(&node.containerd, "nydus").await?;
        let traces = std::env::var_os("TRACES").filter(|_| case.stack != Stack::Other);
        if traces.is_some() {
            api(&mut node)?.record_trace(true).await?;
        }
        self.start(&runner, &image, row).await?;
        if let Some(traces) = traces {
            let path = Path::new(&traces).join(format!("{}.json", case.key));
            let trace = api(&mut node)?.trace().await?;
            std::fs::write(&path, trace.to_string()).with_context(|| format!("writing {}", path.display()))?;
        }
        let nydusd = node.nydusd_pids().pop().context("no program named `nydusd` runs")?;
        row.cpu.push(process::cpu_seconds(nydusd)?);
        for (series, pid) in row
            .memory
            .iter_mut()
            .zip([nydusd, node.snapshotter.pid(), node.mirror.pid()])
        {
            series.push(resident(pid)?);
        }
        if case.stack == Stack::SecondNode {
            // The cluster's is kept only if it has come before the node's own. Otherwise this row would time a first
            // start.
            let has_both = || cache::count_profiles(&dir.join("cache/profiles")) == 2;
            node.mirror
                .until("the second node to have the cluster's profile and its own", has_both)?;
        }
        Ok(())
    }

    /// Pulls, and runs twice.
    async fn start(&self, runner: &Runner, image: &str, row: &mut Row) -> Result<()> {
        // Dirty pages of the previous row would delay the syncs of this one.
        nix::unistd::sync();
        let throttle = &self.fixture.throttle;
        let begin = Instant::now();
        let before = throttle.traffic();
        runner.pull(image).await.with_context(|| format!("pulling {image}"))?;
        let pull = begin.elapsed();
        let took = runner.time(image, &self.workload.command).await?;
        row.pull.push(pull.as_secs_f64());
        row.create.push(took.create.as_secs_f64());
        row.run.push(took.run_time.as_secs_f64());
        row.first.push((took.create + took.run_time).as_secs_f64());
        row.total.push((pull + took.create + took.run_time).as_secs_f64());
        // Include fetches after the command has exited, until the link is idle.
        let mut traffic = before;
        while std::mem::replace(&mut traffic, throttle.traffic()) != traffic {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        row.megabytes.push((traffic - before).bytes as f64 / 1e6);
        row.requests.push((traffic - before).requests as f64);
        let took = runner.time(image, &self.workload.command).await?;
        row.second.push((took.create + took.run_time).as_secs_f64());
        Ok(())
    }
}

fn print(workload: &Workload, learned: &Learned, cases: &[&Case], rows: &[Row]) {
    let transfer = learned.touched as f64 * 8.0 / LINK.bits_per_second as f64;
    println!("\n## Time until `{}` exits, over 200 Mbit/s and 20 ms\n", workload.name);
    let touched = learned.touched as f64 / 1e6;
    let pieces = learned.pieces;
    println!("It reads {touched:.1} MB of chunks ({transfer:.2} s of the link), in {pieces} pieces.\n");
    println!(
        "| seconds | total | of the first row | pull | create | run | first run | target | second run | MB | requests | nydusd's CPU | resident MB: nydusd, snapshotter, mirror |"
    );
    println!("| --- |{}", " ---: |".repeat(12));
    for (case, row) in cases.iter().zip(rows) {
        let (share, round_trips) = if case.profile { (0.6, 5.0) } else { (1.5, 15.0) };
        let target = row.second.median() + share * transfer + round_trips * LINK.round_trip.as_secs_f64();
        let target = if matches!(case.stack, Stack::Overlayfs | Stack::Other) {
            String::new()
        } else {
            format!("{target:.2}")
        };
        let cell = |series: &Series, digits: usize| match series.len() {
            0 => String::new(),
            _ => format!("{:.digits$}", series.median()),
        };
        let cells = [
            row.total.to_string(),
            format!("{:.2}", row.total.ratio(&rows[0].total)),
            [&row.pull, &row.create, &row.run, &row.first]
                .map(|series| cell(series, 2))
                .join(" | "),
            target,
            cell(&row.second, 2),
            cell(&row.megabytes, 1),
            cell(&row.requests, 0),
            cell(&row.cpu, 2),
            row.memory.each_ref().map(|series| cell(series, 0)).join(" "),
        ];
        println!("| {} | {} |", case.name, cells.join(" | "));
    }
}

/// Returns the resident memory of a process in MB.
fn resident(pid: nix::unistd::Pid) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kilobytes = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    Ok(kilobytes.context("no VmRSS in /proc")?.trim().parse::<f64>()? * 1024.0 / 1e6)
}
