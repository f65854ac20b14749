//! One mirror for a registry and a hub: a caller changes only its own rights, and its login goes only where it belongs.

use base64::Engine as _;
use nix::sys::signal::Signal;
use nydus_registry::Credential;
use nydus_registry::registry::ClientOptions;
use nydus_test_support::needs::{Need, met};
use nydus_test_support::registry::{MockRegistry, Mode, digest};
use nydus_test_support::sources::hub::TOKEN;
use serde_json::json;

use super::*;

const STEPS: usize = 120;
const PLACES: [&str; 3] = ["private", "org/private", "org/gated"];

fn encoded(password: &str) -> String {
    base64::engine::general_purpose::STANDARD.encode(format!("u:{password}"))
}

/// A default registry with the repositories `private` and `open`, and a hub.
struct Site {
    registry: MockRegistry,
    origins: Origins,
    node: Node,
    /// The private paths of each of [`PLACES`], the first of which is never answered from a grant alone.
    paths: [Vec<String>; 3],
}

impl Site {
    fn start() -> Self {
        let registry = MockRegistry::start();
        let origins = Origins::start();
        let [_, image] = ["open", "private"].map(|repository| {
            let part = |kind: &str, bytes: &[u8]| {
                let annotations = json!({"org.opencontainers.image.title": kind});
                let kind = format!("application/vnd.oci.image.{kind}");
                let part =
                    json!({"mediaType": kind, "digest": digest(bytes), "size": bytes.len(), "annotations": annotations});
                (registry.blob(repository, bytes), part)
            };
            let config = part("config.v1+json", b"{}");
            let layer = part("layer.v1.tar", repository.as_bytes());
            let manifest = json!({"schemaVersion": 2, "config": config.1, "layers": [layer.1]}).to_string();
            vec![format!("/v2/{repository}/manifests/1"), registry.manifest(repository, "1", &manifest), config.0, layer.0]
        });
        registry.only("private", "Bearer honest");
        registry.issue_token("honest", Some(&format!("Basic {}", encoded("right"))));
        let files = [("a.json", 50), ("policy/b.bin", 100_000), ("c.bin", 100_000)]
            .map(|(name, size)| (name, Content::repeated(name, size)));
        let [mut private, gated] = [PLACES[1], PLACES[2]].map(|repository| {
            origins.hub.push(repository, &files);
            Vec::from_iter(
                files
                    .iter()
                    .map(|(name, _)| format!("/hf/hub/{repository}/resolve/main/{name}")),
            )
        });
        private
            .extend(["", "/refs", "/tree/main?recursive=true"].map(|it| format!("/hf/hub/api/models/org/private{it}")));
        let mut node = prepare(&origins.sources(), None);
        node.edit("registry.invalid", &registry.host);
        node.run();
        Self {
            registry,
            origins,
            node,
            paths: [image, private, gated],
        }
    }

    fn set_down(&self, is_down: bool) {
        self.registry.set(if is_down { Mode::Down } else { Mode::Plain });
        self.origins.set(is_down.then_some(Fault::Down));
    }

    /// Fails if the registry or its token service has got the hub's token.
    #[track_caller]
    fn assert_token_stayed_away(&self) {
        for request in self.registry.requests().iter().chain(&self.registry.token_requests()) {
            let sent = request.header("authorization");
            assert!(!sent.contains(TOKEN) && !sent.contains(&encoded(TOKEN)), "{request:?}");
        }
    }
}

/// Returns what the honest caller gets at each step of a seed.
fn play(seed: u64, has_second: bool) -> Vec<(String, u16, String)> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut site = Site::start();
    let login = |password| format!("Authorization: Bearer shoal-login.{}", encoded(password));
    let honest = [
        ["Authorization: Bearer honest".into(), login("right")],
        [bearer(), bearer()],
        [bearer(), bearer()],
    ];
    // The first is good until it is withdrawn.
    let seconds = [
        "Authorization: Bearer second".into(),
        "Authorization: Bearer stale".into(),
        login("wrong"),
        "X: 1".into(),
    ];
    site.registry.also("private", "Bearer second");
    site.origins.hub.set_second_token(Some("second"));
    for (paths, honest) in site.paths.iter().zip(&honest) {
        for caller in honest.iter().chain(seconds.first().filter(|_| has_second)) {
            paths
                .iter()
                .for_each(|path| assert_status(&get(&site.node, path, &[caller]), &[200]));
        }
    }
    let withdrawal = random.usize(..STEPS / 4);
    let mut is_refused = [false; 3];
    let mut is_down = false;
    let mut results = Vec::new();
    for step in 0..STEPS {
        if step == withdrawal {
            site.registry.only("private", "Bearer honest");
            site.origins.hub.set_second_token(None);
        }
        match random.u32(..100) {
            0..2 => {
                site.node.kill(Signal::SIGTERM);
                site.node.run();
            }
            2..20 => is_down = !is_down,
            _ => {}
        }
        site.set_down(is_down);
        let place = random.usize(..PLACES.len());
        let [path, theirs] = [(); 2].map(|()| random.choice(&site.paths[place]).unwrap());
        let [own, other] = [(); 2].map(|()| if random.bool() { NO_CACHE } else { "X: 2" });
        let caller = random.choice(&honest[place]).unwrap();
        let second = random.choice([0, 0, 0, 1, 2, 3]).unwrap();
        let (answer, got) = std::thread::scope(|scope| {
            let got = has_second.then(|| scope.spawn(|| get(&site.node, theirs, &[&seconds[second], other])));
            (
                get(&site.node, path, &[caller, own]),
                got.map(|got| got.join().unwrap()),
            )
        });
        results.push((format!("seed {seed}, step {step}: {path}"), answer.status, {
            if answer.status == 200 {
                digest(&answer.body)
            } else {
                String::new()
            }
        }));
        assert!(
            is_down || answer.status == 200,
            "seed {seed}, step {step}, {path}: {answer:?}"
        );
        let Some(got) = got else { continue };
        let may_read = second == 0 && !is_refused[place];
        assert!(
            may_read || got.status != 200,
            "seed {seed}, step {step}: {} gets {theirs}",
            seconds[second]
        );
        is_refused[place] |= second == 0 && !is_down && got.status != 200;
    }
    // Whatever the seed, each place refuses the second caller at last, and then gives it nothing.
    for paths in site.paths.iter().filter(|_| has_second) {
        site.set_down(false);
        assert_status(&get(&site.node, &paths[0], &[&seconds[0], NO_CACHE]), &[401, 403, 404]);
        site.set_down(true);
        for path in paths {
            assert_ne!(get(&site.node, path, &[&seconds[0]]).status, 200, "seed {seed}: {path}");
        }
    }
    results
}

/// `SHOAL_SEED` chooses other steps.
#[test]
fn no_order_of_a_second_caller_changes_an_honest_one() {
    let seed = std::env::var("SHOAL_SEED").map_or(1, |seed| seed.parse().unwrap());
    let [alone, beside] = [false, true].map(|has_second| play(seed, has_second));
    alone
        .iter()
        .zip(&beside)
        .for_each(|(alone, beside)| assert_eq!(alone, beside));
}

#[test]
fn skopeo_keeps_a_hub_token_from_the_default_registry() {
    if !met(&[Need::Program("skopeo")]) {
        return;
    }
    let site = Site::start();
    let dir = site.node.dir.path();
    let skopeo = |words: &[&str]| {
        let mut command = std::process::Command::new("skopeo");
        let output = command
            .env("REGISTRY_AUTH_FILE", dir.join("auth.json"))
            .arg("--insecure-policy")
            .args(words)
            .output()
            .unwrap();
        println!("{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        output.status.success()
    };
    let pulls = || {
        ["open:1", "private:1", "hf/hub/org/gated:latest"].map(|image| {
            let from = format!("docker://{}/{image}", site.node.listen);
            skopeo(&[
                "copy",
                "--src-tls-verify=false",
                &from,
                &format!("dir:{}", dir.join("copy").display()),
            ])
        })
    };
    assert_eq!(pulls(), [true, false, false]);
    for (password, expected) in [(TOKEN, [true, false, true]), ("right", [true, true, false])] {
        assert!(skopeo(&[
            "login",
            "--tls-verify=false",
            "-u",
            "u",
            "-p",
            password,
            &site.node.listen
        ]));
        assert_eq!(pulls(), expected, "{password}");
    }
    site.assert_token_stayed_away();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_takes_a_hub_token_to_a_registry() {
    let site = Site::start();
    // The client of nydusd does not begin with `/v2/`, and neither does containerd.
    for (password, may_read) in [(TOKEN, false), ("right", true)] {
        let credential = Credential::Basic {
            user: "u".into(),
            password: password.into(),
        };
        let client = crate::server::client(
            &site.node.listen,
            ClientOptions {
                credential,
                ..ClientOptions::default()
            },
        );
        assert_eq!(client.manifest("private", "1").await.is_ok(), may_read, "{password}");
    }
    let artifact = format!("/v2/model/{}/private/manifests/1", site.registry.host.replace(':', "-"));
    let named = format!("/v2/private/manifests/1?ns={}", site.registry.host);
    // nerdctl would send its login for the mirror to the token service that this names.
    let refused = get(&site.node, &named, &[]);
    let realm = format!("realm=\"http://{}/v2/_login\"", site.node.listen);
    assert!(refused.header("www-authenticate").contains(&realm), "{refused:?}");
    assert_status(
        &get(
            &site.node,
            &named,
            &[&format!("Authorization: Bearer shoal-login.{}", encoded("right"))],
        ),
        &[200],
    );
    let basic = encoded(TOKEN);
    for sent in [
        format!("Basic {basic}"),
        format!("Bearer shoal-login.{basic}"),
        format!("Bearer {TOKEN}"),
    ] {
        for path in site.paths[0].iter().chain([&artifact, &named]) {
            assert_status(&get(&site.node, path, &[&format!("Authorization: {sent}")]), &[401]);
        }
    }
    site.assert_token_stayed_away();
}
