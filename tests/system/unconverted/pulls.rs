//! A pull through the mirror ends as it does without it. Two containerds live the same seeded history, each with a
//! registry of its own.

mod names;
mod registry;
mod side;

use std::collections::HashMap;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nix::sched::{CloneFlags, unshare};
use nydus_test_support::authority::Authority;
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::process::run;
use nydus_tests::registry::connect_proxy::State;
use nydus_tests::scratch::Scratch;

use self::registry::{Fault, PASSWORD, REPOSITORIES, Repository};
use self::side::{Kind, Pulled, Side};

const STATUSES: [u16; 12] = [400, 401, 403, 404, 405, 408, 412, 429, 500, 502, 503, 504];
const OUTAGES: [Option<u16>; 4] = [None, Some(429), Some(502), Some(503)];
/// For the mirror's checks whether an image is public, and for the attempts that end an earlier outage.
const BACKGROUND_REFUSALS: u32 = 4;
/// How long an outage must last for a tag's record to answer.
const MIN_OUTAGE: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tag {
    Stays,
    Moves,
    Goes,
}

/// What happens before and during one pull.
#[derive(Debug, Clone, Copy)]
struct Step {
    repository: Repository,
    tag: Tag,
    secret: Option<&'static str>,
    fault: Fault,
    mirror: Mirror,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mirror {
    Runs,
    Replaced,
    Stopped,
}

impl Step {
    fn new(repository: Repository, tag: Tag, fault: Fault) -> Self {
        let secret = repository.is_private.then_some(PASSWORD);
        Self {
            repository,
            tag,
            secret,
            fault,
            mirror: Mirror::Runs,
        }
    }

    fn random(rng: &mut fastrand::Rng, kind: Kind) -> Self {
        let repository = REPOSITORIES[rng.usize(..REPOSITORIES.len())];
        let status = STATUSES[rng.usize(..STATUSES.len())];
        let fault = match rng.u8(..18) {
            0..3 => Fault::Once(Some(status)),
            3 => Fault::Once(None),
            4..6 => Fault::Lasting(Some(status)),
            6 => Fault::Lasting(None),
            7 => Fault::Blobs(status),
            8 => Fault::Refused,
            9 => Fault::BadCertificate,
            10 => Fault::DropsMirror,
            11 => Fault::FailsMirror(status),
            12 => Fault::SickReplica,
            13 => Fault::Brief(rng.u64(2..=15), OUTAGES[rng.usize(..OUTAGES.len())]),
            14 if kind == Kind::NameServers => Fault::DeadNameServer,
            15 if kind == Kind::NameServers => Fault::SlowNameServers,
            _ => Fault::None,
        };
        let tag = [Tag::Stays, Tag::Moves, Tag::Moves, Tag::Moves, Tag::Goes][rng.usize(..5)];
        let mut step = Self::new(repository, tag, fault);
        if repository.is_private {
            step.secret = [Some(PASSWORD), Some(PASSWORD), Some("wrong"), None][rng.usize(..4)];
        }
        step.mirror = match rng.u8(..8) {
            0 => Mirror::Replaced,
            1 => Mirror::Stopped,
            _ => Mirror::Runs,
        };
        step
    }

    fn is_outage(self) -> bool {
        matches!(self.fault, Fault::Refused | Fault::Lasting(None | Some(429 | 500..)))
    }

    fn may_read(self, kind: Kind) -> bool {
        // A lent account serves a caller before it has shown its own.
        let has_login = match self.secret {
            Some(secret) => secret == PASSWORD || kind == Kind::LentAccount,
            None => kind.has_account(),
        };
        !self.repository.is_private || has_login
    }

    /// Whether the new image must come through the mirror.
    fn is_shared(self, kind: Kind) -> bool {
        let mirror_gets_through = matches!(
            self.fault,
            Fault::None | Fault::SickReplica | Fault::DeadNameServer | Fault::SlowNameServers
        );
        let lacks_login = kind == Kind::Account && self.repository.is_private && self.secret.is_none();
        self.tag == Tag::Moves && self.mirror != Mirror::Stopped && mirror_gets_through && !lacks_login
    }
}

/// The cause that an operator reads in containerd's message.
fn cause(message: &str) -> String {
    let words = [
        ("x509", "certificate"),
        ("connection refused", "refused"),
        ("EOF", "dropped"),
        ("connection reset", "dropped"),
        ("access denied", "401"),
        ("no basic auth", "401"),
        (": not found", "404"),
    ];
    let named = words
        .iter()
        .find(|(word, _)| message.contains(word))
        .map(|(_, cause)| (*cause).to_owned());
    let status = || {
        STATUSES
            .iter()
            .find(|status| message.contains(&format!(" {status} ")))
            .map(u16::to_string)
    };
    named.or_else(status).unwrap_or_else(|| message.to_owned())
}

/// The node without Shoal, and the one with it.
struct Pair {
    control: Side,
    shoal: Side,
    kind: Kind,
    /// The digest that the node with Shoal has last pulled, by repository.
    pulled: HashMap<&'static str, String>,
    _scratch: Scratch,
}

impl Pair {
    async fn start(kind: Kind, containerd: Option<std::path::PathBuf>) -> Result<Option<Self>> {
        if !met(CONTAINERD) || !met(&["openssl", "unshare"].map(Need::Program)) {
            return Ok(None);
        }
        let scratch = Scratch::new("pulls")?;
        let authorities = [
            Authority::generate_for(&scratch.dir("good")?, kind.address())?,
            Authority::generate_for(&scratch.dir("bad")?, kind.address())?,
        ];
        let control = Side::start(&scratch.dir("a")?, kind, containerd.clone(), &authorities).await?;
        let mut shoal = Side::start(&scratch.dir("b")?, kind, containerd, &authorities).await?;
        shoal.share().await?;
        Ok(Some(Self {
            control,
            shoal,
            kind,
            pulled: HashMap::new(),
            _scratch: scratch,
        }))
    }

    /// Returns whether the pull with Shoal has succeeded.
    async fn play(&mut self, step: Step) -> Result<bool> {
        // An earlier outage has ended, which this one would otherwise continue.
        if matches!(step.fault, Fault::Brief(..)) {
            Box::pin(self.play(Step::new(step.repository, Tag::Moves, Fault::None))).await?;
        }
        self.shoal.prepare_mirror(step.mirror)?;
        let before = self.shoal.counters()?;
        let (expected, found) = tokio::try_join!(self.control.pull(step), self.shoal.pull(step))?;
        let after = self.shoal.counters()?;

        let check = || {
            let is_stale = after.stale_tags > before.stale_tags;
            ensure!(step.is_outage() || !is_stale, "a record has answered without an outage");
            self.compare_outcomes(step, &expected, &found, is_stale)?;
            compare_costs(self.kind, step, &expected, &found)?;
            let must_share = found.outcome.is_ok() && step.is_shared(self.kind);
            ensure!(
                !must_share || after.served_bytes > before.served_bytes,
                "the mirror has served nothing"
            );
            Ok(())
        };
        let verdict = check().with_context(|| {
            format!(
                "{:?}, {step:?}\nwithout Shoal: {expected:?}\nwith it: {found:?}",
                self.kind
            )
        });
        if let Ok(digest) = &found.outcome {
            self.pulled.insert(step.repository.name, digest.clone());
        }
        verdict.map(|()| found.outcome.is_ok())
    }

    fn compare_outcomes(&self, step: Step, expected: &Pulled, found: &Pulled, is_stale: bool) -> Result<()> {
        let current = self.shoal.registry.digest(step.repository);
        let may_read = step.may_read(self.kind);
        match (&expected.outcome, &found.outcome) {
            (Ok(_), Err(_)) => bail!("it fails"),
            (_, Ok(_)) if !may_read => bail!("it opens a private image"),
            (Err(_), Ok(digest)) if step.is_outage() => {
                let last = self.pulled.get(step.repository.name);
                ensure!(Some(digest) == last, "it is not the digest that was last pulled");
                ensure!(is_stale, "the record's answer was not counted");
            }
            (_, Ok(digest)) => ensure!(Some(digest) == current.as_ref(), "it has another digest"),
            // containerd reports its first failure, and a stopped mirror cannot take that back.
            (Err(_), Err(found)) if step.mirror == Mirror::Stopped && cause(found) == "refused" => {}
            (Err(expected), Err(found)) => {
                // The mirror may get past a failure, and then the next cause shows.
                let is_passing = matches!(step.fault, Fault::Once(_) | Fault::Brief(..));
                let gets_past_login = self.kind.lends() && cause(expected) == "401";
                let is_next_cause = match &*cause(found) {
                    status if gets_past_login && status.parse().map(Fault::Blobs) == Ok(step.fault) => true,
                    "401" => !may_read || (self.kind.lends() && step.secret != Some(PASSWORD)),
                    "404" => current.is_none() && (is_passing || gets_past_login),
                    _ => false,
                };
                let is_mirrors_cause = match step.fault {
                    // Without a redirect, a missing login ranks no higher than the mirror's own failure.
                    Fault::DropsMirror => matches!(self.kind, Kind::OwnCa | Kind::Company) && cause(expected) == "401",
                    // The mirror cannot know that a refusal is for it alone.
                    Fault::FailsMirror(status @ ..429) => cause(found) == status.to_string(),
                    // containerd ranks a refused token as low as a failure of the mirror, and reports the first.
                    Fault::FailsMirror(status) if expected.contains("failed to authorize") => {
                        found.contains(&format!("returned {status}")) || cause(found) == status.to_string()
                    }
                    _ => false,
                };
                ensure!(
                    cause(expected) == cause(found) || is_next_cause || is_mirrors_cause,
                    "it names another cause"
                );
            }
        }
        Ok(())
    }
}

fn compare_costs(kind: Kind, step: Step, expected: &Pulled, found: &Pulled) -> Result<()> {
    // A pull that gets further than the control needs its manifest.
    let manifests = expected.cost.manifests.max(u32::from(expected.outcome.is_err()));
    ensure!(found.cost.manifests <= manifests, "it costs more counted pulls");
    if !matches!(step.fault, Fault::None | Fault::Lasting(Some(400..429))) {
        return Ok(());
    }

    // After a refusal, containerd begins anew at each further entry of `hosts.toml`.
    let entries = if kind == Kind::OwnCa { 3 } else { 2 };
    // The mirror logs in once for each request. containerd 2.4 repeats a forbidden HEAD with GET, which the
    // mirror tries with both methods.
    let logins = if step.fault == Fault::Lasting(Some(403)) { 3 } else { 2 };
    // For the tag and for the manifest, the mirror's login costs a challenge, and a POST and a GET for a token.
    let of_mirror = match kind {
        Kind::LentAccount | Kind::WrongLentAccount => 6,
        // Without the account, the tag, the manifest and both blobs are each refused without a token, and with one.
        Kind::Account => 8,
        _ => 0,
    };
    let wrong_of_mirror = if kind == Kind::WrongLentAccount { 2 * logins } else { 0 };
    let wrong_logins = entries * expected.cost.wrong_logins + wrong_of_mirror;
    ensure!(found.cost.wrong_logins <= wrong_logins, "it tries more wrong logins");
    let refusals = entries * expected.cost.refusals.len() as u32 + of_mirror + BACKGROUND_REFUSALS;
    ensure!(found.cost.refusals.len() as u32 <= refusals, "it is refused more often");
    Ok(())
}

fn number(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| {
        text.parse().with_context(|| format!("{name} is no number"))
    })
}

async fn live_history(kind: Kind, steps: u64) -> Result<()> {
    let seed = number("SHOAL_SEED", 1)?;
    let mut differences = String::new();
    let binaries = custom_binaries().into_iter().map(Some).collect::<Vec<_>>();
    for containerd in if binaries.is_empty() { vec![None] } else { binaries } {
        let Some(mut pair) = Pair::start(kind, containerd.clone()).await? else {
            return Ok(());
        };
        let mut rng = fastrand::Rng::with_seed(seed * 100 + kind as u64);
        // Each repository begins with a record.
        let first = REPOSITORIES.map(|repository| Step::new(repository, Tag::Moves, Fault::None));
        let others: Vec<_> = (0..number("SHOAL_CASES", steps)?)
            .map(|_| Step::random(&mut rng, kind))
            .collect();
        for (number, step) in first.into_iter().chain(others).enumerate() {
            if let Err(error) = pair.play(step).await {
                differences += &format!("step {number} of seed {seed} with {containerd:?}: {error:#}\n");
            }
        }
    }
    ensure!(differences.is_empty(), "{differences}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn short_history_ends_as_without_the_mirror() -> Result<()> {
    live_history(Kind::Plain, 12).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: forty pulls on two containerds"]
async fn long_history_ends_as_without_the_mirror() -> Result<()> {
    live_history(Kind::Plain, 36).await
}

/// They mostly wait, so each other kind of node has a test of its own.
macro_rules! long_histories {
    ($($name:ident: $kind:ident,)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: forty pulls on two containerds"]
        async fn $name() -> Result<()> {
            live_history(Kind::$kind, 36).await
        }
    )*};
}

long_histories! {
    long_history_with_an_own_ca: OwnCa,
    long_history_with_a_proxy: Proxy,
    long_history_with_an_account: Account,
    long_history_with_a_lent_account: LentAccount,
    long_history_with_a_wrong_lent_account: WrongLentAccount,
    long_history_with_name_servers: NameServers,
}

#[tokio::test(flavor = "multi_thread")]
async fn record_answers_only_in_an_outage() -> Result<()> {
    let Some(mut pair) = Pair::start(Kind::Plain, custom_binaries().pop()).await? else {
        return Ok(());
    };
    let step = |tag, fault| Step::new(REPOSITORIES[0], tag, fault);
    for fault in [
        Fault::None,
        Fault::Once(Some(503)),
        Fault::Once(Some(429)),
        Fault::DropsMirror,
        Fault::FailsMirror(503),
        Fault::SickReplica,
        Fault::Brief(2, Some(503)),
        Fault::None,
    ] {
        ensure!(pair.play(step(Tag::Moves, fault)).await?, "{fault:?}");
    }
    ensure!(!pair.play(step(Tag::Moves, Fault::BadCertificate)).await?);
    ensure!(!pair.play(step(Tag::Goes, Fault::DropsMirror)).await?);
    ensure!(!pair.play(step(Tag::Goes, Fault::FailsMirror(503))).await?);
    ensure!(pair.shoal.counters()?.stale_tags == 0);

    ensure!(pair.play(step(Tag::Moves, Fault::None)).await?);
    let began = Instant::now();
    for fault in [Fault::Lasting(Some(503)), Fault::Refused] {
        ensure!(
            pair.play(step(Tag::Moves, fault)).await?,
            "no pull in the outage {fault:?}"
        );
        ensure!(began.elapsed() >= MIN_OUTAGE);
    }
    let top = pair.shoal.top()?;
    ensure!(top.contains("last known digest in an outage (2 since"), "{top}");

    // The mirror has missed the last move of the tag.
    ensure!(
        pair.play(Step {
            mirror: Mirror::Stopped,
            ..step(Tag::Moves, Fault::None)
        })
        .await?
    );
    ensure!(
        !pair.play(step(Tag::Stays, Fault::Lasting(Some(503)))).await?,
        "an older image has replaced the node's"
    );

    pair.shoal.turn_records_off()?;
    ensure!(pair.play(step(Tag::Moves, Fault::None)).await?);
    ensure!(!pair.play(step(Tag::Moves, Fault::Refused)).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_takes_the_proxy_and_the_lent_account() -> Result<()> {
    for kind in [Kind::Proxy, Kind::LentAccount, Kind::Account] {
        let Some(mut pair) = Pair::start(kind, custom_binaries().pop()).await? else {
            return Ok(());
        };
        for repository in REPOSITORIES.into_iter().filter(|repository| repository.is_private) {
            let mut step = Step::new(repository, Tag::Moves, Fault::None);
            step.secret = step.secret.filter(|_| !kind.has_account());
            ensure!(pair.play(step).await?, "{kind:?}");
        }
        let direct = pair.shoal.registry.blobs_of_containerd();
        ensure!(
            (direct == 0) == (kind != Kind::Account),
            "{kind:?}: containerd has read {direct} blobs itself"
        );
        let named = pair.shoal.unshared_once_reported(kind == Kind::Account).await?;
        ensure!(
            named.contains("registry.configs") == (kind == Kind::Account),
            "{kind:?}: {named}"
        );
        let top = pair.shoal.top()?;
        ensure!(
            top.contains("went past the mirror") == (kind == Kind::Account),
            "{kind:?}: {top}"
        );
        ensure!(
            !pair.shoal.logs().contains(side::PROXY_PASSWORD),
            "a log has the proxy's password"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_tag_stays_deleted_in_an_outage() -> Result<()> {
    let Some(mut pair) = Pair::start(Kind::Plain, custom_binaries().pop()).await? else {
        return Ok(());
    };
    for repository in REPOSITORIES {
        ensure!(pair.play(Step::new(repository, Tag::Moves, Fault::None)).await?);
    }
    for (tag, fault) in [(Tag::Goes, Fault::None), (Tag::Stays, Fault::Refused)] {
        for repository in REPOSITORIES {
            ensure!(!pair.play(Step::new(repository, tag, fault)).await?, "{repository:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_secret_replaces_a_wrong_lent_account() -> Result<()> {
    let Some(mut pair) = Pair::start(Kind::WrongLentAccount, custom_binaries().pop()).await? else {
        return Ok(());
    };
    for repository in REPOSITORIES {
        let has_pulled = pair.play(Step::new(repository, Tag::Moves, Fault::None)).await?;
        ensure!(has_pulled || !repository.is_private, "{repository:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_are_no_outage() -> Result<()> {
    let Some(mut pair) = Pair::start(Kind::Proxy, custom_binaries().pop()).await? else {
        return Ok(());
    };
    let repository = REPOSITORIES[0];
    ensure!(pair.play(Step::new(repository, Tag::Moves, Fault::None)).await?);

    let pinned = format!("@{}", pair.shoal.registry.digest(repository).context("the tag exists")?);
    for status in [403, 404] {
        let step = Step::new(repository, Tag::Stays, Fault::Lasting(Some(status)));
        let found = pair.shoal.pull_reference(step, &pinned).await?.outcome;
        ensure!(
            found
                .as_ref()
                .is_err_and(|message| cause(message) == status.to_string()),
            "{status}: {found:?}"
        );
    }

    let step = Step::new(repository, Tag::Moves, Fault::None);
    ensure!(pair.shoal.pull(step).await?.outcome.is_ok());
    pair.shoal.proxy.iter().for_each(|proxy| proxy.set(State::WantsLogin));
    let found = pair.shoal.pull(step).await?.outcome;
    ensure!(
        found
            .as_ref()
            .is_err_and(|message| message.contains("Proxy Authentication Required")),
        "{found:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: waits for name servers and for outages to end"]
async fn slow_lookups_and_brief_outages_give_the_new_image() -> Result<()> {
    let Some(mut pair) = Pair::start(Kind::NameServers, custom_binaries().pop()).await? else {
        return Ok(());
    };
    for fault in [
        Fault::None,
        Fault::DeadNameServer,
        Fault::SlowNameServers,
        Fault::Brief(8, None),
        Fault::Brief(15, Some(429)),
    ] {
        ensure!(
            pair.play(Step::new(REPOSITORIES[0], Tag::Moves, fault)).await?,
            "{fault:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: waits for a slow registry"]
async fn slow_registry_is_no_outage() -> Result<()> {
    let Some(mut pair) = Pair::start(Kind::Plain, custom_binaries().pop()).await? else {
        return Ok(());
    };
    for fault in [Fault::None, Fault::Slow] {
        ensure!(pair.play(Step::new(REPOSITORIES[0], Tag::Moves, fault)).await?);
    }
    Ok(())
}

/// Runs `test` in a network of its own, which has the company's address. Threads and programs inherit it.
fn in_company(test: impl AsyncFnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let isolated = || {
        if !met(CONTAINERD) || !met(&[Need::Program("ip")]) {
            return Ok(());
        }
        unshare(CloneFlags::CLONE_NEWNET)?;
        let script = format!("ip link set lo up; ip address add {} dev lo", Kind::Company.address());
        run(Command::new("sh").args(["-ec", &script]))?;
        tokio::runtime::Runtime::new()?.block_on(test())
    };
    std::thread::spawn(isolated).join().expect("the test has panicked")
}

#[test]
#[ignore = "slow: forty pulls on two containerds"]
fn long_history_in_a_company() -> Result<()> {
    in_company(async || live_history(Kind::Company, 36).await)
}

#[test]
fn company_registry_is_shared_under_containerds_policy() -> Result<()> {
    in_company(async || {
        let Some(mut pair) = Pair::start(Kind::Company, custom_binaries().pop()).await? else {
            return Ok(());
        };
        for repository in REPOSITORIES {
            ensure!(pair.play(Step::new(repository, Tag::Moves, Fault::None)).await?);
        }
        let direct = pair.shoal.registry.blobs_of_containerd();
        ensure!(direct == 0, "containerd has read {direct} blobs itself");

        let private = REPOSITORIES[3];
        let wrong = Step {
            secret: Some("wrong"),
            ..Step::new(private, Tag::Moves, Fault::None)
        };
        ensure!(!pair.play(wrong).await?);
        for fault in [Fault::BadCertificate, Fault::Refused, Fault::Blobs(403)] {
            ensure!(!pair.play(Step::new(private, Tag::Moves, fault)).await?, "{fault:?}");
        }

        // Only a containerd with the policy refuses this.
        let step = Step::new(private, Tag::Moves, Fault::StorageOnLoopback);
        let (expected, found) = tokio::try_join!(pair.control.pull(step), pair.shoal.pull(step))?;
        ensure!(
            expected.outcome.is_ok() == found.outcome.is_ok(),
            "{expected:?}\n{found:?}"
        );
        ensure!(!pair.shoal.logs().contains("password="), "a log has a login");
        Ok(())
    })
}
