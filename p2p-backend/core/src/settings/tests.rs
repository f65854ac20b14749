use nydus_registry::registry::WHOLE_BLOB;

use super::*;

fn parse(text: &str) -> Result<Settings, ConfigError> {
    Settings::parse(text, Path::new("/etc/x.toml"))?.checked()
}

#[test]
fn sample_matches_defaults_and_lists_every_key() {
    let text = include_str!("../../../../config/nydus-p2p.toml");
    let sample = parse(text).unwrap();
    assert_eq!(
        format!("{sample:?}"),
        format!("{:?}", parse("keep_free = '20%'").unwrap())
    );
    // The commented examples must load too.
    let all: String = text
        .lines()
        .map(|line| line.strip_prefix("#: ").unwrap_or(line))
        .fold(String::new(), |all, line| all + line + "\n");
    let all = parse(&all).unwrap();
    assert_eq!(all.sources.len(), 3);
    assert_eq!(all.mirrors.len(), 1);
    assert_eq!(all.registries.len(), 2);
    assert!(all.registries.iter().any(|registry| registry.lend.is_some()));
    assert_eq!(
        format!("{:?}", all.swarm.unwrap()),
        format!("{:?}", cluster::Config::default())
    );
    let keys = "listen health_listen metrics_listen data_dir quota keep_free min_free default_registry prefetch log_level connect
        first_byte_mirror first_byte_registry stall headers whole_blob drain grant public grace url
        trusted skip_verify ca_files name username password_file advertise gossip_listen cluster_key_file
        seeds mdns zone tls most_members window node_window backlog uploads_per_piece waiters_per_piece
        uploads queue prefetch_window prefetch_reads prefetch_rate upload_rate download_rate source_rate
        trust hedge peer_timeout keepalive_interval deadline lease report registry_fallback_after
        registry_fallback_jitter peer_retry_after quarantine eviction_notice summary pod_listen pod_networks kind offline s3_region pods
        show_private_names regex use_tls redirect filtered_query_params direct token_file lifetime";
    for key in keys.split_whitespace() {
        assert!(
            text.lines()
                .any(|line| line.trim_start_matches("#: ").starts_with(&format!("{key} = "))),
            "{key} is not in the sample"
        );
    }
}

#[test]
fn equal_entries_are_one() {
    let entries = "[[registry]]\nname = 'r.example'\n[[mirror]]\nurl = 'http://m.example'\n\
                   [[source]]\nname = 'a'\nkind = 'files'\nurl = 'http://f.example'\n";
    let twice = format!("{entries}{}", entries.replace("r.example", "R.example"));
    let settings = parse(&twice).unwrap();
    let names = Vec::from_iter(settings.registries.iter().map(|registry| &*registry.name));
    assert_eq!(names, ["r.example", "docker.io"]);
    assert_eq!((settings.mirrors.len(), settings.sources.len()), (1, 1));

    let differing = parse(&format!(
        "{entries}[[registry]]\nname = 'r.example'\nskip_verify = true"
    ));
    assert!(differing.unwrap_err().to_string().contains("different settings"));
}

#[test]
fn two_listeners_cannot_have_one_address() {
    for (text, refused) in [
        ("metrics_listen = '127.0.0.1:4001'", Some("`metrics_listen`")),
        ("pod_listen = '0.0.0.0:4003'", Some("`pod_listen`")),
        ("pod_listen = '[::]:4001'", Some("`pod_listen`")),
        ("listen = '127.0.0.1:4012'\n[swarm]", Some("`swarm.gossip_listen`")),
        ("listen = '127.0.0.1:4012'", None),
        ("metrics_listen = '127.0.0.2:4001'", None),
        ("listen = '127.0.0.1:0'\nmetrics_listen = '127.0.0.1:0'", None),
    ] {
        let error = parse(text).unwrap().check_listeners().err();
        let error = error.map(|error| error.to_string());
        assert_eq!(error.as_deref().and_then(|it| it.split(':').next()), refused, "{text}");
    }
}

#[test]
fn only_a_quota_that_nobody_has_set_follows_the_disk() {
    assert_eq!(parse("").unwrap().quota, None);
    assert_eq!(parse("quota = '20GiB'").unwrap().quota, Some(20 << 30));
}

#[test]
fn filter_for_the_mirror_covers_its_registry_client() {
    use tracing_subscriber::layer::SubscriberExt as _;
    for (level, logs) in [
        ("info,nydus_backend=debug", true),
        ("info,nydus_backend=debug,nydus_registry=info", false),
        ("info,nydus_backend::proxy=debug", false),
    ] {
        let filter = parse(&format!("log_level = '{level}'")).unwrap().log_filter();
        let subscriber = tracing_subscriber::registry().with(tracing_subscriber::EnvFilter::new(filter));
        let is_on = || tracing::enabled!(target: "nydus_registry::http", tracing::Level::DEBUG);
        assert_eq!(tracing::subscriber::with_default(subscriber, is_on), logs, "{level}");
    }
}

#[test]
fn errors_name_file_key_and_fix() {
    let error_of = |text: &str| parse(text).unwrap_err().to_string();
    let unknown = error_of("quotta = \"1GiB\"");
    assert!(
        unknown.contains("/etc/x.toml") && unknown.contains("quotta") && unknown.contains("quota"),
        "{unknown}"
    );
    assert!(error_of("quota = \"much\"").contains("20GiB"));
    assert_eq!(
        ["0", "\"0\"", "\"2kB\""].map(|size| parse(&format!("quota = {size}")).unwrap().quota),
        [0, 0, 2000].map(Some)
    );
    assert!(error_of("quota = -5").contains("quota"));
    assert!(error_of("keep_free = 20").contains("keep_free"));
    let limits = |text| parse(text).map(|settings| settings.limits);
    assert_eq!(limits("keep_free = \"0%\"").unwrap(), Limits::NONE);
    assert!(
        limits("min_free = \"30%\"")
            .unwrap_err()
            .to_string()
            .starts_with("`min_free`: 30% is more than")
    );
    assert!(error_of("data_dir = \"x\"").contains("data_dir"));
    let malformed = error_of("[timeouts]\nstall = \"soon\"");
    assert!(
        malformed.contains("timeouts.stall") && malformed.contains("500ms"),
        "{malformed}"
    );
    assert!(error_of("[timeouts]\nstall = \"1h\"").contains("`timeouts.stall`: 3600s is out of range"));
    assert_eq!(
        parse("[rights]\ngrace = \"1h30m\"").unwrap().rights.grace,
        Duration::from_secs(5400)
    );
    assert!(error_of("[timeouts]\nstall = \"0s\"").contains("timeouts.stall"));
    let whole_blob = |text| parse(text).map(|settings| settings.timeouts.whole_blob);
    assert_eq!(
        whole_blob("[timeouts]\nwhole_blob = \"5m\"").unwrap(),
        Duration::from_secs(300)
    );
    assert_eq!(whole_blob("quota = \"1GiB\"").unwrap(), WHOLE_BLOB);
    assert!(
        whole_blob("[timeouts]\nwhole_blob = \"0s\"")
            .unwrap_err()
            .to_string()
            .contains("timeouts.whole_blob")
    );
    assert!(error_of("[rights]\ngrace = \"9999m\"").contains("rights.grace"));
    assert!(error_of("[[mirror]]\nurl = \"ftp://x\"").contains("mirror.url"));
    assert!(error_of("[[registry]]\nname = \"x\"\nurl = \"http://169.254.169.254\"").contains("link-local"));
    assert!(error_of("[[registry]]\nname = \"x\"\nurl = \"http://u:p@x\"").contains("registry.lend"));
    assert!(error_of("[[registry]]\nname = \"a/b\"").contains("host[:port]"));
    assert!(error_of("[[registry]]\nname = \"x\"\n[[registry]]\nname = \"X\"\nskip_verify = true").contains("twice"));
    assert!(error_of("default_registry = \"quay.io\"").contains("[[registry]]"));
    for key in [
        "url = 'http://x'",
        "skip_verify = true",
        "lend = { username = 'u', password_file = '/p' }",
    ] {
        assert!(error_of(&format!("[[registry]]\nname = '*'\n{key}")).contains("only ca_files"));
    }
    assert!(error_of("default_registry = '*'\n[[registry]]\nname = '*'").contains("default_registry"));
    assert!(error_of("log_level = \"nydus=loud\"").contains("log_level"));
    for (line, key) in [
        ("cluster_key_file = \"key\"", "swarm.cluster_key_file"),
        ("advertise = \"0.0.0.0:4011\"", "swarm.advertise"),
        ("advertise = \"node\"", "10.0.0.3:4011"),
        ("seeds = [\"http://x\"]", "swarm.seeds"),
        ("most_members = 5", "swarm.most_members"),
        ("window = 0", "swarm.window"),
        ("hedge = \"2s\"", "swarm.hedge"),
        ("silence = \"11m\"", "swarm.peer_timeout"),
        ("pending = \"250ms\"", "swarm.peer_timeout"),
        ("lease = \"100ms\"", "swarm.keepalive_interval"),
        ("deadline = \"20ms\"", "swarm.deadline"),
        ("report = \"0s\"", "swarm.report"),
        ("prefetch_reads = 0", "swarm.prefetch_reads"),
        ("queue = 100000", "swarm.queue"),
        ("quarantine = \"8\"", "quarantine"),
        ("zone = \"a b\"", "swarm.zone"),
        ("upload_rate = \"1KiB\"", "swarm.upload_rate"),
        ("trust = \"nobody\"", "proof"),
        ("hedgee = \"2s\"", "hedge"),
    ] {
        let text = error_of(&format!("[swarm]\n{line}"));
        assert!(text.contains(key), "{line}: {text}");
    }
}

#[test]
fn released_swarm_keys_still_work() {
    let swarm = |keys: &str| {
        let lines = keys
            .split(' ')
            .zip(1..)
            .map(|(key, at)| format!("{key} = \"{}ms\"\n", 200 - at));
        format!(
            "{:?}",
            parse(&format!("[swarm]\n{}", lines.collect::<String>())).unwrap()
        )
    };
    let new = "registry_fallback_after registry_fallback_jitter peer_timeout peer_retry_after keepalive_interval eviction_notice";
    assert_eq!(swarm("alone alone_spread silence dead pending withdrawn"), swarm(new));
}

#[test]
fn docker_hub_is_built_in_and_canonical() {
    let config = parse("").unwrap();
    assert_eq!(config.registries.len(), 1);
    assert_eq!(
        config.registries[0].url.as_ref().unwrap().as_str(),
        "https://registry-1.docker.io/"
    );
    for name in ["index.docker.io", "registry-1.docker.io", "Docker.IO"] {
        assert_eq!(canonical(name), "docker.io");
    }
}

#[test]
fn rates_may_be_plain_numbers() {
    let config = parse("[swarm]\nupload_rate = 0\ndownload_rate = 1048576").unwrap();
    let swarm = config.swarm.unwrap();
    assert_eq!((swarm.upload_rate, swarm.download_rate), (0, 1 << 20));
    let negative = parse("[swarm]\nupload_rate = -1").unwrap_err();
    assert!(format!("{negative:?}").contains("is not a size"));
}

#[test]
fn only_a_level_silences_warnings() {
    use tracing_subscriber::layer::SubscriberExt as _;
    for (level, logs) in [("warning", true), ("loud", true), ("error", false), ("off", false)] {
        let filter = parse(&format!("log_level = '{level}'")).unwrap().log_filter();
        let subscriber = tracing_subscriber::registry().with(tracing_subscriber::EnvFilter::new(filter));
        let warns = || tracing::enabled!(tracing::Level::WARN);
        assert_eq!(tracing::subscriber::with_default(subscriber, warns), logs, "{level}");
    }
}

#[test]
fn gossip_libraries_log_only_on_request() {
    use tracing_subscriber::layer::SubscriberExt as _;
    for (level, logs) in [
        ("info", false),
        ("debug", true),
        ("info,libp2p_gossipsub=warn", true),
        ("libp2p=warn", true),
    ] {
        let filter = Settings {
            log_level: level.into(),
            ..Settings::default()
        }
        .log_filter();
        let subscriber = tracing_subscriber::registry().with(tracing_subscriber::EnvFilter::new(filter));
        let warns = || tracing::enabled!(target: "libp2p_gossipsub::behaviour", tracing::Level::WARN);
        assert_eq!(tracing::subscriber::with_default(subscriber, warns), logs, "{level}");
    }
}
