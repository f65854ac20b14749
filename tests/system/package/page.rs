//! The fenced blocks of a page in `docs/`.

use std::cell::Cell;
use std::path::Path;

use anyhow::{Context, Result, ensure};

pub(crate) struct Page(Vec<Block>);

struct Block {
    heading: String,
    script: String,
    used: Cell<bool>,
}

impl Page {
    /// Reads the `sh` blocks.
    pub(crate) fn read(name: &str) -> Result<Self> {
        Self::in_language(name, "sh")
    }

    pub(crate) fn in_language(name: &str, wanted: &str) -> Result<Self> {
        let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name))?;
        let mut blocks = Vec::new();
        let mut heading = "";
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            if line.starts_with('#') {
                heading = line.trim_start_matches(['#', ' ']);
            } else if let Some((indent, language)) = line.split_once("```") {
                let body = lines.by_ref().take_while(|line| line.trim() != "```");
                let script = body
                    .flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"])
                    .collect();
                if language == wanted {
                    blocks.push(Block {
                        heading: heading.to_owned(),
                        script,
                        used: Cell::new(false),
                    });
                }
            }
        }
        Ok(Self(blocks))
    }

    /// Returns a block by its position below a heading.
    pub(crate) fn block(&self, heading: &str, index: usize) -> Result<&str> {
        let block = self.0.iter().filter(|block| block.heading == heading).nth(index);
        let block = block.with_context(|| format!("no block {index} below `{heading}`"))?;
        block.used.set(true);
        Ok(&block.script)
    }

    /// Fails if a block below any other heading was never requested. `tests/k8s` does the same for those that need
    /// Kubernetes.
    pub(crate) fn ensure_used_except(&self, headings: &[&str]) -> Result<()> {
        for Block { heading, script, used } in &self.0 {
            let needs_kubernetes = ["kubectl ", "helm ", "shoal-node pod "]
                .iter()
                .any(|word| script.contains(word));
            ensure!(
                used.get() || needs_kubernetes || headings.contains(&heading.as_str()),
                "no test runs this block of `{heading}`:\n{script}"
            );
        }
        Ok(())
    }
}
