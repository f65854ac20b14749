use nydus_registry::image::Manifest;
use serde_json::json;

use super::*;
use crate::index_repository::IndexRepository;

const GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";

fn hex() -> String {
    "a".repeat(64)
}

fn image(media_type: &str, size: u64) -> Pulled {
    let layer = json!({"mediaType": media_type, "digest": format!("sha256:{}", hex()), "size": size});
    let manifest: Manifest = serde_json::from_value(json!({"layers": [layer]})).unwrap();
    Pulled::of_manifest("sha256:m", &manifest).unwrap()
}

/// Decides for a case that is given as words, after the ways in `failures` were tried.
fn decision(case: &str, failures: &[(Way, NotLazy)]) -> Result<Way, NotLazy> {
    let has = |word| case.split(' ').any(|other| other == word);
    let repository = IndexRepository {
        reference: "r.example/indexes".parse().unwrap(),
        auth: None,
        key: None,
    };
    let options = Options {
        index_repository: has("signatures").then_some(repository),
        estargz: has("estargz"),
        cluster_index: has("cluster"),
        index_detect: has("detect"),
        ..Options::default()
    };
    let mut pulled = image(
        if has("zstd") { ZSTD } else { GZIP },
        MIN_REMAINING - u64::from(has("small")),
    );
    pulled.is_shoal = has("shoal");
    let mut facts = Facts::new(&options, Content::Files);
    facts.digest = Some(hex());
    facts.image = Ok(&pulled);
    for word in case.split(' ') {
        match word {
            "data" => facts.content = Content::Data,
            "bootstrap" => facts.content = Content::Bootstrap,
            "toc" => facts.has_table_of_contents = true,
            "on-estargz" => facts.below = Below::Estargz,
            "on-skipped" => facts.below = Below::Skipped,
            "on-files" => facts.below = Below::Other,
            "staged" => facts.progress = Progress::Staged,
            "unpacking" => facts.progress = Progress::Unpacking,
            "docker" => facts.is_for_docker = true,
            "stored" => facts.stored = Some(NotLazy::Stored),
            "unlabelled" => facts.image = Err(NotLazy::Unlabelled),
            "unreachable" => facts.is_unreachable = true,
            "unrenewable" => facts.is_unrenewable = true,
            "" | "signatures" | "estargz" | "cluster" | "detect" | "zstd" | "small" | "shoal" => {}
            other => panic!("unknown word {other}"),
        }
    }
    decide(&facts, failures)
}

#[test]
fn each_layer_has_a_way_or_a_reason() {
    for (case, expected) in [
        ("", Err(NotLazy::Off)),
        ("data", Ok(Way::NydusData)),
        ("data docker", Ok(Way::NydusData)),
        ("bootstrap signatures", Err(NotLazy::Bootstrap)),
        ("docker signatures estargz toc", Err(NotLazy::Docker)),
        ("toc", Err(NotLazy::Off)),
        ("estargz", Err(NotLazy::Off)),
        ("estargz toc signatures", Ok(Way::Estargz)),
        ("estargz toc on-estargz unlabelled", Ok(Way::Estargz)),
        ("estargz toc on-files", Err(NotLazy::Off)),
        ("estargz toc on-skipped signatures", Ok(Way::Signed)),
        ("estargz toc stored", Err(NotLazy::Stored)),
        ("stored", Err(NotLazy::Off)),
        ("signatures detect cluster", Ok(Way::Signed)),
        ("signatures stored", Err(NotLazy::Stored)),
        ("signatures stored staged", Ok(Way::Staged)),
        ("signatures unpacking", Err(NotLazy::OnlyLower)),
        ("cluster unpacking", Err(NotLazy::NoIndex(hex()))),
        ("signatures unlabelled", Err(NotLazy::Unlabelled)),
        ("signatures shoal", Err(NotLazy::OwnImage)),
        ("signatures unreachable", Err(NotLazy::Unreachable)),
        ("signatures unrenewable", Err(NotLazy::Unrenewable)),
        ("signatures small zstd", Ok(Way::Signed)),
        ("signatures small on-skipped", Err(NotLazy::Small)),
        ("detect cluster", Ok(Way::Attached)),
        ("detect small on-skipped", Ok(Way::Attached)),
        ("detect small on-files", Err(NotLazy::Off)),
        ("detect zstd", Err(NotLazy::Off)),
        ("cluster", Ok(Way::Cluster)),
        ("cluster small", Err(NotLazy::Small)),
        ("cluster zstd", Err(NotLazy::NotGzip(hex()))),
    ] {
        assert_eq!(decision(case, &[]), expected, "{case}");
    }
}

#[test]
fn failed_way_leads_to_the_next_or_to_the_most_telling_reason() {
    let failed = || NotLazy::Failed("timeout".into());
    let unsigned = || (Way::Signed, NotLazy::Unsigned);
    let no_index = || (Way::Cluster, NotLazy::NoIndex(hex()));
    for (case, failures, expected) in [
        ("estargz toc", vec![(Way::Estargz, failed())], Err(NotLazy::Off)),
        ("estargz toc cluster", vec![(Way::Estargz, failed())], Ok(Way::Cluster)),
        ("signatures", vec![unsigned()], Err(NotLazy::Unsigned)),
        ("signatures cluster zstd", vec![unsigned()], Err(NotLazy::Unsigned)),
        ("signatures detect cluster", vec![unsigned()], Ok(Way::Attached)),
        (
            "signatures cluster",
            vec![unsigned(), no_index()],
            Err(NotLazy::NoIndex(hex())),
        ),
        (
            "signatures cluster",
            vec![(Way::Signed, failed()), no_index()],
            Err(failed()),
        ),
        (
            "signatures cluster",
            vec![(Way::Signed, NotLazy::Program32)],
            Err(NotLazy::Program32),
        ),
        ("detect cluster", vec![(Way::Attached, NotLazy::Off)], Ok(Way::Cluster)),
        (
            "detect cluster",
            vec![(Way::Attached, failed()), no_index()],
            Err(failed()),
        ),
    ] {
        assert_eq!(decision(case, &failures), expected, "{case}");
    }
}
