//! The flags of `nydus-image extract`, which only the snapshotter runs.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use nydus_convert::extract::extract;
use nydus_convert::image::index::limit_process;
use nydus_convert::layer::Rules;
use nydus_host::confinement;

#[derive(Debug, clap::Args)]
pub(crate) struct Extract {
    /// The empty folder for the files
    #[arg(long)]
    output: PathBuf,
    /// The bytes that the file on standard input has when its download has ended
    #[arg(long)]
    size: u64,
    /// The layer is the lowest of its image
    #[arg(long)]
    lowest: bool,
}

pub(crate) fn run(flags: &Extract, out: &mut impl Write) -> Result<()> {
    let download = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    limit_process(false)?;
    confinement::enter(&flags.output).with_context(|| format!("confining itself to {}", flags.output.display()))?;
    rustix::process::umask(rustix::fs::Mode::empty());

    let rules = if flags.lowest { Rules::Lowest } else { Rules::Upper };
    let extracted = extract(download, flags.size, File::open("/")?.into(), rules);
    // The snapshotter logs this as one line.
    let extracted = extracted.map_err(|error| anyhow!("{error:#}"))?;
    let mut out = BufWriter::new(out);
    serde_json::to_writer(&mut out, &extracted)?;
    Ok(out.flush()?)
}
