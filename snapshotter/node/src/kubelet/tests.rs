use super::*;

const ENDPOINT: &str = "unix:///run/s.sock";

#[test]
fn each_layout_returns_to_same_bytes() {
    for text in [
        "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nauthorization:\n  mode: Webhook\n",
        "\u{feff}kind: KubeletConfiguration # ours\r\n# imageServiceEndpoint: none\r\nport: 1",
        "---\n  nested:\n    kind: x\n  kind: KubeletConfiguration\n...\n",
        "{\n    \"address\": \"0.0.0.0\",\n    \"kind\": \"KubeletConfiguration\"\n}\n",
        "{\"apiVersion\":\"v1\",\"kind\":\"KubeletConfiguration\"}",
        "{kind: KubeletConfiguration, port: 1}\n",
    ] {
        let edited = edit(text, Some(ENDPOINT)).expect(text);
        assert_eq!(parse(&edited).expect("valid")[KEY], ENDPOINT);
        assert_eq!(edit(&edited, None).expect(&edited), text);
    }
}

#[test]
fn existing_endpoint_is_replaced_and_removed() {
    for text in [
        "kind: K\nimageServiceEndpoint: unix:///old # why\nport: 1\n",
        "kind: K\nimageServiceEndpoint: \"\"\n",
        "imageServiceEndpoint:\nkind: K\n",
        "{\n  \"kind\": \"K\",\n  \"imageServiceEndpoint\": \"\"\n}",
    ] {
        let edited = edit(text, Some(ENDPOINT)).expect(text);
        assert_eq!(
            (edited.matches(KEY).count(), edited.contains("# why")),
            (1, text.contains("# why")),
            "{edited}"
        );
        assert!(!edit(&edited, None).expect(&edited).contains(KEY));
    }
}

#[test]
fn later_drop_in_and_flag_win() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(
        directory.path().join("main.yaml"),
        format!("kind: K\n{KEY}: {ENDPOINT}\n"),
    )
    .expect("written");
    let uses = |flags: &str| {
        let args = flags.split(' ').map(str::to_owned).collect();
        let directory = directory.path().to_owned();
        let kubelet = Kubelet::of(Service {
            program: "kubelet".into(),
            args,
            pid: None,
            unit: None,
            directory,
        });
        kubelet.uses(Path::new("/run/s.sock")).expect("valid")
    };
    assert!(uses("--config main.yaml --config-dir=."));
    assert!(!uses("--config main.yaml --image-service-endpoint=unix:///other"));
    fs::write(
        directory.path().join("9.conf"),
        format!("kind: K\n{KEY}: unix:///other\n"),
    )
    .expect("written");
    assert!(!uses("--config main.yaml --config-dir=."));
}
