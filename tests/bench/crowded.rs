//! A node with many images, beside containerd's overlayfs: the processor time of all daemons for pulls, for idling and
//! for a prune, and what containers on a common base take.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::unistd::Pid;
use nydus_tests::image::services::{Form, Services, WALK, tree};
use nydus_tests::image::{Layer, rawtar, smoke};
use nydus_tests::node::containerd::{Containerd, custom_binaries};
use nydus_tests::node::cri::Cri;
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{cpu_seconds, run as run_command};
use nydus_tests::scratch::Scratch;

const FORMS: [Form; 3] = [Form::Ordinary, Form::Converted, Form::Signed];
const COUNTS: [usize; 2] = [30, 300];
/// So many pulls are measured together, after the first two and at the end.
const PULLS: usize = 5;
/// The daemons follow a change up within this time.
const AFTERMATH: Duration = Duration::from_secs(3);
/// Three rounds of CRI's look at all snapshots.
const IDLE: Duration = Duration::from_secs(30);
const SERVICES: usize = 10;

/// Maps the files of its arguments, and prints the KiB that their pages take.
const MAP: &str = r"
import mmap, re, sys
maps = [mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) for file in map(open, sys.argv[1:])]
for pages in maps: pages[::4096]
print(sum(map(int, re.findall(r'runtime\.so\n(?:.*\n)*?Pss: +(\d+)', open('/proc/self/smaps').read()))))
";

/// containerd with its overlayfs for ordinary images, and else with Shoal.
enum Subject {
    Overlayfs(Box<Containerd>),
    Shoal(Box<Node>),
}

impl Subject {
    async fn start(dir: &Path, services: &Services, form: Form) -> Result<(Self, Cri)> {
        let setup = Setup {
            log_level: "info",
            shares_content: true,
            containerd: custom_binaries().pop(),
            ..services.setup()
        };
        let subject = match form {
            Form::Ordinary => Self::Overlayfs(setup.plain_containerd(dir)?.into()),
            Form::Converted | Form::Signed => Self::Shoal(Node::start(dir, &setup)?.into()),
        };
        let cri = Cri::connect(&subject.containerd().socket, &dir.join("pods")).await?;
        cri.pull(&setup.pause).await?;
        Ok((subject, cri))
    }

    fn containerd(&self) -> &Containerd {
        match self {
            Self::Overlayfs(containerd) => containerd,
            Self::Shoal(node) => &node.containerd,
        }
    }

    /// Returns the processor seconds so far of containerd, and of Shoal's daemons.
    fn cpu(&self) -> Result<[f64; 2]> {
        let mut daemons: Vec<Pid> = Vec::new();
        if let Self::Shoal(node) = self {
            daemons.extend([node.snapshotter.pid(), node.mirror.pid()]);
            daemons.extend(node.nydusd_pids());
        }
        let own = daemons.into_iter().map(cpu_seconds).sum::<Result<f64>>()?;
        Ok([cpu_seconds(self.containerd().process.pid())?, own])
    }

    /// Returns the same for `work` and the time after it.
    async fn cost(&self, work: impl Future<Output = Result<()>>, after: Duration) -> Result<[f64; 2]> {
        let before = self.cpu()?;
        work.await?;
        tokio::time::sleep(after).await;
        let now = self.cpu()?;
        Ok([now[0] - before[0], now[1] - before[1]])
    }
}

pub(crate) async fn run() -> Result<()> {
    let scratch = Scratch::new("crowded")?;
    let services = Services::start(scratch.path()).await?;
    println!("\n## A crowded node\n\nProcessor time of all daemons, with the part of Shoal's in brackets.\n");
    println!(
        "| images | form | first pulls, ms | last pulls, ms | idle, ms/s | pruning a third, ms | longest run, s |"
    );
    println!("| ---: | --- | ---: | ---: | ---: | ---: | ---: |");
    for form in FORMS {
        let mut images = Vec::new();
        for count in COUNTS {
            for number in images.len()..count {
                let repository = format!("{form:?}{number}").to_lowercase();
                images.push(services.push(&repository, &[], 6, form).await?);
            }
            crowd(&scratch.dir(&format!("{form:?}{count}"))?, &services, form, &images).await?;
        }
    }

    println!("\n| form | requests of a second walk of 3,000 files | mapped MiB of {SERVICES} services |");
    println!("| --- | ---: | ---: |");
    let base = [tree(3000)?, Layer::of(&[rawtar::file("runtime.so", smoke::random())])?];
    for form in FORMS {
        let mut images = Vec::new();
        for number in 0..SERVICES {
            let repository = format!("{form:?}-service{number}").to_lowercase();
            images.push(services.push(&repository, &base, 1, form).await?);
        }
        common_base(&scratch.dir(&format!("{form:?}"))?, &services, form, &images).await?;
    }
    Ok(())
}

async fn crowd(dir: &Path, services: &Services, form: Form, images: &[String]) -> Result<()> {
    let (subject, cri) = Subject::start(dir, services, form).await?;
    let pull = async |images: &[String]| {
        for image in images {
            cri.pull(image).await?;
        }
        anyhow::Ok(())
    };
    let remove = async |images: &[String]| {
        for image in images {
            cri.remove_image(image).await?;
        }
        anyhow::Ok(())
    };
    let count = images.len();
    subject.cost(pull(&images[..2]), AFTERMATH).await?;
    let first = subject.cost(pull(&images[2..][..PULLS]), AFTERMATH).await?;
    subject.cost(pull(&images[2 + PULLS..count - PULLS]), AFTERMATH).await?;
    let last = subject.cost(pull(&images[count - PULLS..]), AFTERMATH).await?;

    // CRI measures the new snapshots at its next look.
    tokio::time::sleep(IDLE / 2).await;
    let idle = subject.cost(async { Ok(()) }, IDLE).await?;

    // The same images go twice, because the containers cost time too.
    let third = &images[count - count / 3..];
    let prune = subject.cost(remove(third), AFTERMATH).await?;
    pull(third).await?;
    longest_run(&cri, &images[0], "warm", async { Ok(()) }).await?;
    let longest = longest_run(&cri, &images[0], "job", remove(third)).await?;

    let shown = |[containerd, own]: [f64; 2], per: f64| {
        format!("{:.0} ({:.0})", (containerd + own) * 1000.0 / per, own * 1000.0 / per)
    };
    let [first, last] = [first, last].map(|cost| shown(cost, PULLS as f64));
    let idle = shown(idle, IDLE.as_secs_f64());
    let prune = shown(prune, 1.0);
    println!("| {count} | {form:?} | {first} | {last} | {idle} | {prune} | {longest:.2} |");
    Ok(())
}

/// Runs one container after another until `work` has ended, and returns the seconds of the slowest.
async fn longest_run(cri: &Cri, image: &str, name: &str, work: impl Future<Output = Result<()>>) -> Result<f64> {
    let has_ended = AtomicBool::new(false);
    let work = async { work.await.inspect(|()| has_ended.store(true, Ordering::Relaxed)) };
    let runs = async {
        let mut longest = Duration::ZERO;
        for number in 0.. {
            let began = Instant::now();
            let exit = cri.run(&format!("{name}{number}"), image, &["true"]).await?;
            ensure!(exit.code == 0, "{exit:?}");
            longest = longest.max(began.elapsed());
            if has_ended.load(Ordering::Relaxed) {
                break;
            }
        }
        Ok(longest.as_secs_f64())
    };
    Ok(tokio::try_join!(work, runs)?.1)
}

async fn common_base(dir: &Path, services: &Services, form: Form, images: &[String]) -> Result<()> {
    let (subject, cri) = Subject::start(dir, services, form).await?;
    let mut libraries: Vec<PathBuf> = Vec::new();
    for (number, image) in images.iter().enumerate() {
        cri.pull(image).await?;
        let container = cri
            .start(&format!("service{number}"), image, &["sleep", "1000"])
            .await?;
        libraries.push(container.root(&subject.containerd().dir).join("runtime.so"));
    }
    let printed = run_command(Command::new("python3").args(["-c", MAP]).args(libraries))?;
    let mapped = printed.trim().parse::<f64>()? / 1024.0;

    let requests = || match &subject {
        Subject::Overlayfs(_) => Ok(0),
        Subject::Shoal(node) => node.fuse_requests(),
    };
    cri.run("first", &images[0], &["sh", "-c", WALK]).await?;
    let before = requests()?;
    let exit = cri.run("second", &images[0], &["sh", "-c", WALK]).await?;
    ensure!(exit.output == "3000\n", "{exit:?}");
    println!("| {form:?} | {} | {mapped:.1} |", requests()? - before);
    // Their shims would outlive containerd.
    cri.remove_pods().await
}
