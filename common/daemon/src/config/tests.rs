use proptest::prelude::*;

use super::*;

const GUIDE: &str = r#"{"device":{"backend":{"type":"registry","config":{"mirrors":[{"host":"http://127.0.0.1:4001","auth_through":false,"headers":{"X-Dragonfly-Registry":"https://index.docker.io"},"ping_url":"http://127.0.0.1:4003/healthy"}],"scheme":"https","skip_verify":true,"timeout":10,"connect_timeout":10,"retry_limit":2}},"cache":{"type":"blobcache","config":{"work_dir":"/var/lib/nydus/cache/"}}},"mode":"direct","digest_validate":false,"iostats_files":false,"enable_xattr":true,"fs_prefetch":{"enable":true,"threads_count":10,"merging_size":131072,"bandwidth_rate":1048576}}"#;

fn v1(change: impl FnOnce(&mut Value)) -> String {
    let mut document = json!({
        "device": {
            "id": "one",
            "backend": {"type": "localfs", "config": {"dir": "/blobs"}},
            "cache": {"type": "blobcache", "config": {"work_dir": "/cache"}},
        },
        "mode": "direct",
    });
    change(&mut document);
    document.to_string()
}

#[test]
fn unset_prefetch_differs_from_disabled() {
    let of = |section: Value| {
        let document = v1(|document| document["fs_prefetch"] = section);
        parse(&document).unwrap().config.rafs.prefetch
    };
    assert_eq!(parse(&v1(|_| {})).unwrap().config.rafs.prefetch, Prefetch::OFF);
    assert_eq!(of(json!({"enable": false, "threads_count": 10})), Prefetch::REFUSED);
    assert!(of(json!({"enable": true})).enable);
}

#[test]
fn guide_template_needs_host_to_mount() {
    let parsed = parse(GUIDE).unwrap();
    assert_eq!(parsed.config.dialect, Dialect::V1);
    assert_eq!(parsed.config.cache.work_dir, Path::new("/var/lib/nydus/cache/"));
    let prefetch = parsed.config.rafs.prefetch;
    assert!(prefetch.enable && prefetch.prefetch_all);
    assert_eq!(
        (prefetch.threads, prefetch.batch_size, prefetch.bandwidth_limit),
        (10, 131_072, 1_048_576)
    );
    let error = parsed.config.ready_to_mount().unwrap_err();
    assert!(error.to_string().contains("device.backend.config.host"), "{error}");
}

#[test]
fn template_may_omit_cache_dir() {
    let text = v1(|d| d["device"]["cache"] = json!({"type": "blobcache"}));
    let error = parse(&text).unwrap().config.ready_to_mount().unwrap_err().to_string();
    assert!(
        error.contains("`device.cache.config`") && error.contains("work_dir"),
        "{error}"
    );
    let mut template = Template::parse(&text).unwrap();
    assert_eq!(template.work_dir(), None);
    template.set_work_dir(Path::new("/cache"));
    assert_eq!(template.resolve().unwrap().config.cache.work_dir, Path::new("/cache"));
}

#[test]
fn store_survives_a_takeover_and_hides_its_secrets() {
    let table = json!({"region": "r", "bucket_name": "b", "endpoint": "e", "addr": "http://a", "access_key_id": "hidden",
        "access_key_secret": "hidden", "session_token": "hidden", "proxy": {"url": "http://u:hidden@p"}});
    for kind in ["s3", "oss", "http-proxy"] {
        let text = v1(|document| document["device"]["backend"] = json!({"type": kind, "config": table}));
        let Parsed { config, ignored } = parse(&text).unwrap();
        assert_eq!((config.backend.kind().name(), ignored.len()), (kind, 0));
        assert_eq!(
            parse(&config.document().to_string()).unwrap().config.backend,
            config.backend
        );
        assert!(
            !format!("{config:?} {}", config.echo()).contains("hidden"),
            "{}",
            config.echo()
        );
    }
}

#[test]
fn registry_table_of_version_2_stands_in_for_a_store() {
    let text = json!({"version": 2, "cache": {}, "rafs": {},
        "backend": {"type": "http-proxy", "http-proxy": {"addr": "/s"}, "registry": {"scheme": "http"}}});
    let template = Template::parse(&text.to_string()).unwrap().without_store();
    assert_eq!(
        (template.backend_kind(), template.backend("scheme")),
        ("registry", Some(&json!("http")))
    );
}

#[test]
fn fscache_document_is_rejected() {
    let error = parse(r#"{"type": "bootstrap", "config": {"backend_type": "registry"}}"#)
        .unwrap_err()
        .to_string();
    assert!(error.contains("`type`") && error.contains("fscache"), "{error}");
}

#[test]
fn filled_template_keeps_other_keys() {
    let mut template = Template::parse(GUIDE).unwrap();
    template.set_backend("host", "registry.example:5000");
    template.set_backend("repo", "library/python");
    template.set_id("/17");
    template.set_work_dir(Path::new("/other/cache"));
    template.set_mirror_header("x-dragonfly-registry", "https://registry.example:5000", true);
    let mut expected: Value = serde_json::from_str(GUIDE).unwrap();
    expected["device"]["backend"]["config"]["host"] = json!("registry.example:5000");
    expected["device"]["backend"]["config"]["repo"] = json!("library/python");
    expected["device"]["id"] = json!("/17");
    expected["device"]["cache"]["config"]["work_dir"] = json!("/other/cache");
    expected["device"]["backend"]["config"]["mirrors"][0]["headers"]["X-Dragonfly-Registry"] =
        json!("https://registry.example:5000");
    assert_eq!(template.document(), &expected);
    let again = parse(&template.to_json()).unwrap().config;
    again.ready_to_mount().unwrap();
    assert_eq!(again.id, "/17");
}

#[test]
fn template_keeps_unknown_keys() {
    let text = v1(|document| document["device"]["backend"]["config"]["from_the_future"] = json!([1, 2]));
    let template = Template::parse(&text).unwrap();
    assert_eq!(template.backend("from_the_future"), Some(&json!([1, 2])));
    assert_eq!(
        template.resolve().unwrap().ignored,
        ["device.backend.config.from_the_future"]
    );
}

#[test]
fn wrong_type_error_names_key() {
    type Change = fn(&mut Value);
    let cases: [(&str, Change); 13] = [
        ("device.cache.config.work_dir", |d| {
            d["device"]["cache"]["config"]["work_dir"] = json!(5);
        }),
        ("device.backend.config.dir", |d| {
            d["device"]["backend"]["config"]["dir"] = json!({});
        }),
        ("device.backend.type", |d| {
            d["device"]["backend"]["type"] = json!("carrier-pigeon");
        }),
        ("device.backend", |d| {
            drop(d["device"].as_object_mut().unwrap().remove("backend"));
        }),
        ("mode", |d| d["mode"] = json!("indirect")),
        ("fs_prefetch.threads_count", |d| {
            d["fs_prefetch"] = json!({"enable": true, "threads_count": 0});
        }),
        ("digest_validate", |d| d["digest_validate"] = json!("yes")),
        ("amplify_io", |d| d["amplify_io"] = json!(-1)),
        ("read_deadline", |d| d["read_deadline"] = json!(4)),
        ("read_deadline", |d| d["read_deadline"] = json!(101)),
        ("fs_prefetch", |d| d["fs_prefetch"] = json!([])),
        ("device.cache.config", |d| {
            d["device"]["cache"]["config"] = json!(["/cache"]);
        }),
        ("device.backend.config.scheme", |d| {
            d["device"]["backend"] = json!({"type": "registry", "config": {"scheme": "htps"}});
        }),
    ];
    for (key, change) in cases {
        let error = parse(&v1(change)).unwrap_err().to_string();
        assert!(error.contains(&format!("`{key}`")), "{key}: {error}");
    }
}

#[test]
fn prefetch_all_default_depends_on_version() {
    let parsed = parse(&v1(|d| d["fs_prefetch"] = json!({"enable": true}))).unwrap();
    assert!(parsed.config.rafs.prefetch.prefetch_all);
    assert_eq!(parsed.config.rafs.prefetch.threads, 8);
    assert_eq!(parse(&v1(|_| ())).unwrap().config.rafs.prefetch, Prefetch::OFF);
    let toml = "version = 2\n[backend]\ntype = \"localfs\"\n[backend.localfs]\ndir = \"/b\"\n[cache]\n\
                type = \"filecache\"\n[cache.filecache]\nwork_dir = \"/c\"\n[rafs]\n[rafs.prefetch]\nenable = true\n";
    let parsed = parse(toml).unwrap();
    assert!(parsed.config.rafs.prefetch.enable && !parsed.config.rafs.prefetch.prefetch_all);
    assert_eq!(parsed.config.dialect, Dialect::V2);
    assert_eq!(parsed.ignored, Vec::<String>::new());
    parsed.config.ready_to_mount().unwrap();
}

#[test]
fn template_defaults_prefetch_all() {
    let mut template = Template::parse(GUIDE).unwrap();
    template.default_prefetch_all(false);
    assert!(!template.resolve().unwrap().config.rafs.prefetch.prefetch_all);
    let text = v1(|d| d["fs_prefetch"] = json!({"enable": true, "prefetch_all": true}));
    let mut template = Template::parse(&text).unwrap();
    template.default_prefetch_all(false);
    assert!(
        template.resolve().unwrap().config.rafs.prefetch.prefetch_all,
        "what the author wrote stays"
    );
}

#[test]
fn only_skip_verification_disables_verification() {
    let text = v1(|d| {
        d["digest_validate"] = json!(false);
        d["device"]["cache"]["validate"] = json!(false);
    });
    assert!(!parse(&text).unwrap().config.cache.skip_verification);
    let text = v1(|d| d["device"]["cache"]["skip_verification"] = json!(true));
    assert!(parse(&text).unwrap().config.cache.skip_verification);
}

#[test]
fn echo_is_v2_without_secrets() {
    let text = v1(|d| {
        d["device"]["backend"] = json!({
            "type": "registry",
            "config": {"host": "h", "repo": "r", "scheme": "http", "auth": "dXNlcjpwYXNz", "registry_token": "s3cret"},
        });
    });
    let parsed = parse(&text).unwrap();
    let echo = parsed.config.echo();
    assert_eq!(echo["version"], 2);
    assert_eq!(echo["backend"]["registry"]["host"], "h");
    assert!(echo["backend"]["localfs"].is_null());
    let text = echo.to_string();
    assert!(!text.contains("dXNlcjpwYXNz") && !text.contains("s3cret"), "{text}");
    let again = parse(&text).unwrap();
    // The echo shows unset prefetch as disabled.
    assert_eq!(parsed.config.rafs.prefetch, Prefetch::OFF);
    assert_eq!(
        again.config.rafs,
        Rafs {
            prefetch: Prefetch::REFUSED,
            ..parsed.config.rafs
        }
    );
    assert_eq!(again.config.cache, parsed.config.cache);
    assert_eq!(again.config.read_deadline, parsed.config.read_deadline);
}

#[test]
fn oversized_and_malformed_documents_fail() {
    let long = format!("{{\"x\": \"{}\"}}", "a".repeat(1 << 20));
    assert!(matches!(parse(&long), Err(ConfigError::TooLarge { .. })));
    assert!(matches!(parse("{\"device\": "), Err(ConfigError::Json(_))));
    assert!(matches!(parse("version 2"), Err(ConfigError::Toml(_))));
    assert!(matches!(parse("{}"), Err(ConfigError::Unrecognised)));
    assert!(parse("{\"version\": 3}").unwrap_err().to_string().contains("version"));
}

#[test]
fn localfs_dir_holds_blobs_and_cache() {
    let config = Config::localfs(Path::new("/somewhere")).unwrap();
    config.ready_to_mount().unwrap();
    assert_eq!(config.cache.work_dir, Path::new("/somewhere"));
    assert!(!config.rafs.prefetch.enable);
}

#[test]
fn samples_have_no_unknown_keys() {
    for name in ["nydusd-config.json", "nydusd-config.toml"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config").join(name);
        let parsed = parse(&read(&path).unwrap()).unwrap();
        assert_eq!(parsed.ignored, Vec::<String>::new(), "{name}");
        assert!(!parsed.config.cache.skip_verification, "{name}");
    }
}

/// Arbitrary JSON, biased towards known keys.
fn documents() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        prop::sample::select(vec!["", "registry", "localfs", "blobcache", "direct", "http", "/x"])
            .prop_map(Value::from),
        "\\PC{0,8}".prop_map(Value::from),
    ];
    let names = "device version mode backend type config cache work_dir filecache rafs \
                 fs_prefetch prefetch enable mirrors host proxy localfs registry dir read_deadline x";
    let names = prop::sample::select(names.split(' ').collect::<Vec<_>>());
    leaf.prop_recursive(6, 64, 6, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map(names.clone(), inner, 0..6)
                .prop_map(|map| map.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()),
        ]
    })
}

/// Replaces a document's value number `place`, in depth-first order.
fn replace(document: &mut Value, mut place: usize, value: Value) -> bool {
    fn walk(at: &mut Value, place: &mut usize, value: &Value) -> bool {
        if *place == 0 {
            *at = value.clone();
            return true;
        }
        *place -= 1;
        match at {
            Value::Object(map) => map.values_mut().any(|child| walk(child, place, value)),
            Value::Array(items) => items.iter_mut().any(|child| walk(child, place, value)),
            _ => false,
        }
    }
    walk(document, &mut place, &value)
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in "\\PC{0,200}", start in prop::sample::select(vec!["", "{", "[", "version = 2\n"])) {
        let _ = parse(&format!("{start}{text}"));
    }

    #[test]
    fn arbitrary_document_never_panics(document in documents()) {
        let _ = parse(&document.to_string());
    }

    /// Replaces one value of a valid document. The result survives a round trip, or the error names a key.
    #[test]
    fn mutated_document_round_trips_or_names_key(
        place in 1usize..40, value in documents(),
    ) {
        let mut document: Value = serde_json::from_str(GUIDE).unwrap();
        for (key, value) in [("host", "h"), ("repo", "r"), ("auth", "dXNlcjpwYXNz"), ("registry_token", "t")] {
            document["device"]["backend"]["config"][key] = json!(value);
        }
        replace(&mut document, place, value);
        match parse(&document.to_string()) {
            Ok(parsed) => {
                let again = parse(&parsed.config.echo().to_string());
                prop_assert!(again.is_ok() || parsed.config.ready_to_mount().is_err(), "{again:?}");
                // The document for a successor loses nothing.
                if parsed.config.ready_to_mount().is_ok() {
                    let again = parse(&parsed.config.document().to_string()).unwrap().config;
                    prop_assert_eq!(Config { dialect: parsed.config.dialect, ..again }, parsed.config);
                }
            }
            Err(ConfigError::Key { key, why }) => prop_assert!(!key.is_empty() && !why.is_empty()),
            Err(ConfigError::Unrecognised) => {}
            Err(other) => prop_assert!(false, "{other}"),
        }
    }
}
