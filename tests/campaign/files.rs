//! The test image: files with known checksums in separate layers, and programs that checksum themselves.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use nydus_rafs::Algorithm;
use nydus_tests::cluster::noise;
use nydus_tests::image::{Layer, rawtar, smoke};
use nydus_tests::process::run;

/// Layers with files, each of which becomes a blob.
const LAYERS: usize = 12;
/// Files per layer. In total they exceed the mirror's quota.
const FILES: usize = 5;
/// Bytes of a file, which is one chunk.
const BYTES: usize = 512 << 10;
/// Bytes that a program checksums.
const TABLE: usize = 256 << 10;

#[derive(Debug, Clone)]
pub(crate) struct File {
    /// Relative to the root.
    pub(crate) path: String,
    /// SHA-256 of its bytes.
    pub(crate) sum: String,
    /// Its output, if it is a program.
    pub(crate) output: Option<String>,
}

/// Builds the layers; programs are compiled in `work`.
pub(crate) fn layers(work: &Path) -> Result<(Vec<Layer>, Vec<File>)> {
    let mut layers = smoke::layers()?;
    let mut files = Vec::new();
    for number in 0..LAYERS {
        let mut entries = Vec::new();
        let mut add = |path: String, mode, bytes: &[u8], output| {
            entries.push(rawtar::file(&path, bytes).mode(mode));
            files.push(File {
                path,
                sum: Algorithm::Sha256.digest(bytes).to_string(),
                output,
            });
        };
        for at in 0..FILES {
            add(
                format!("cold/{number}-{at}"),
                0o644,
                &noise((number * FILES + at) as u64, BYTES),
                None,
            );
        }
        if number % 2 == 0 {
            let (binary, output) = program(work, number)?;
            add(format!("cold/run-{number}"), 0o755, &binary, Some(output));
        }
        layers.push(Layer::of(&entries)?);
    }
    Ok((layers, files))
}

/// Compiles a program that prints the checksum of an embedded table, so that running it reads every page.
fn program(work: &Path, number: usize) -> Result<(Vec<u8>, String)> {
    let table = noise(1000 + number as u64, TABLE);
    let data = work.join("table");
    let source = work.join("program.c");
    let binary = work.join("program");
    std::fs::write(&data, &table)?;
    std::fs::write(
        &source,
        "#include <stdint.h>\n#include <stdio.h>\nextern const unsigned char table[], end[];\n\
         __asm__(\".section .rodata\\n.balign 4096\\n.globl table, end\\ntable: .incbin \\\"\" TABLE \"\\\"\\nend: .byte 0\\n.text\\n\");\n\
         int main(void) { uint64_t sum = 0xcbf29ce484222325u;\n\
         for (const unsigned char *at = table; at != end; at++) sum = (sum ^ *at) * 0x100000001b3u;\n\
         return printf(\"%016llx\\n\", (unsigned long long)sum) != 17; }\n",
    )?;
    let mut cc = Command::new("cc");
    cc.args(["-O1", "-static", "-s"])
        .arg(format!("-DTABLE=\"{}\"", data.display()))
        .arg("-o")
        .arg(&binary)
        .arg(&source);
    run(&mut cc).context("compiling a program")?;
    // FNV-1a.
    let sum = table.iter().fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    });
    Ok((std::fs::read(&binary)?, format!("{sum:016x}")))
}
