//! Replays the fuzz corpora: no input may panic, hang or exhaust memory.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nydus_parsers as parsers;
use nydus_test_support::wait;

#[test]
fn corpora_break_no_parser() -> Result<()> {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpora");
    for (name, parser) in parsers::ALL {
        let entries = std::fs::read_dir(corpora.join(name)).with_context(|| format!("the corpus of {name}"))?;
        let mut inputs = 0;
        for entry in entries {
            let path = entry?.path();
            let bytes = std::fs::read(&path)?;
            let begin = Instant::now();
            for end in [bytes.len(), bytes.len() / 2, bytes.len() * 7 / 8] {
                parser(&bytes[..end]);
            }
            // Flip a bit in every byte of a short input, and in about 512 bytes of a long one.
            for at in (0..bytes.len()).step_by(1 + bytes.len() / 512) {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1 << (at % 8);
                parser(&flipped);
            }
            ensure!(begin.elapsed() < wait::PATIENCE, "{} hangs", path.display());
            inputs += 1;
        }
        ensure!(inputs > 0, "the corpus of {name} is empty");
    }
    Ok(())
}

#[test]
fn every_corpus_has_parser() -> Result<()> {
    for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("corpora"))? {
        let name = entry?.file_name();
        ensure!(
            name.to_str().is_some_and(|name| parsers::named(name).is_some()),
            "corpus {name:?} has no parser"
        );
    }
    Ok(())
}
