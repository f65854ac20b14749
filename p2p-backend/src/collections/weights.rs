//! Selects among the formats and quantizations of a model. Files that hold no weights always stay.

use std::collections::BTreeSet;

/// The `WORD` that every weight file has in its path.
pub(super) const ALL: &str = ".";
const FRAMEWORKS: [&str; 5] = ["pytorch", "tf", "flax", "rust", "openvino"];
/// With a digit after them, they begin the name of a precision.
const PRECISIONS: [&str; 9] = ["q", "iq", "tq", "f", "bf", "fp", "int", "uint", "qint"];
const EXTENSIONS: [&str; 20] = [
    "safetensors",
    "bin",
    "pt",
    "pth",
    "ckpt",
    "gguf",
    "ggml",
    "h5",
    "keras",
    "msgpack",
    "onnx",
    "onnx_data",
    "ot",
    "tflite",
    "mlmodel",
    "pb",
    "npz",
    "nemo",
    "pdparams",
    "llamafile",
];

/// Returns the path in lower case if it is that of weights. The index of a sharded file counts as that file.
fn of_weights(path: &str) -> Option<String> {
    let path = path.to_lowercase().trim_end_matches(".index.json").to_owned();
    EXTENSIONS.contains(&path.rsplit_once('.')?.1).then_some(path)
}

/// `*` stands for any text.
fn matches(pattern: &str, path: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else {
        return pattern == path;
    };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = path.strip_prefix(first).and_then(|path| path.strip_suffix(last));
    between.is_some_and(|between| {
        middle
            .split('*')
            .try_fold(between, |left, part| Some(left.split_once(part)?.1))
            .is_some()
    })
}

/// Keeps the weight files of the first pattern that matches one. Returns false, and keeps all, if none does.
pub(super) fn select<T>(files: &mut Vec<T>, path: impl Fn(&T) -> &str, patterns: &[String]) -> bool {
    let verdict = |pattern: &str, file: &T| of_weights(path(file)).map(|path| matches(pattern, &path));
    let mut patterns = patterns.iter().map(|pattern| pattern.to_lowercase());
    let chosen = patterns.find(|pattern| files.iter().any(|file| verdict(pattern, file) == Some(true)));
    chosen
        .map(|pattern| files.retain(|file| verdict(&pattern, file) != Some(false)))
        .is_some()
}

pub(super) fn is_weights(path: &str) -> bool {
    of_weights(path).is_some()
}

/// Returns the folder of a weight file, and its name without format, precision and shard.
fn part_of(path: &str) -> Option<(&str, Vec<String>)> {
    let (folder, name) = path.split_at(path.rfind('/').map_or(0, |at| at + 1));
    let name = of_weights(name)?;
    let mut words = Vec::from_iter(name.rsplit_once('.')?.0.split(['-', '_', '.']));
    if let Some(of @ 1..) = words.iter().rposition(|word| *word == "of") {
        words.truncate(of - 1);
    }
    let mut part = Vec::new();
    let mut is_precision = false;
    for word in words.into_iter().filter(|word| !FRAMEWORKS.contains(word)) {
        let begins = word
            .split_once(|c: char| c.is_ascii_digit())
            .is_some_and(|(letters, _)| PRECISIONS.contains(&letters));
        // As in `q4_k_m`.
        is_precision = begins || (is_precision && (word.len() <= 2 || word == "xxs"));
        if !is_precision {
            part.push(word.to_owned());
        }
    }
    Some((folder, part))
}

/// Returns each folder that a selection leaves without weights, and in the others one file of each part that it drops.
pub(super) fn lost<'p>(all: impl Iterator<Item = &'p str>, kept: impl Iterator<Item = &'p str>) -> Vec<String> {
    let mut parts: BTreeSet<_> = kept.filter_map(part_of).collect();
    let folders: BTreeSet<&str> = parts.iter().map(|(folder, _)| *folder).chain([""]).collect();
    let named = all.filter_map(|path| {
        let (folder, part) = part_of(path)?;
        parts
            .insert((folder, part))
            .then_some(if folders.contains(folder) { path } else { folder })
    });
    BTreeSet::from_iter(named).into_iter().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_formats_of_a_kept_part_are_no_loss() {
        for (kept, dropped, expected) in [
            (
                "model.safetensors",
                "pytorch_model.bin tf_model.h5 2_Dense/pytorch_model.bin 2_Dense/a.pt",
                "2_Dense/",
            ),
            (
                "model-00001-of-00002.safetensors",
                "pytorch_model.bin.index.json colbert_linear.pt",
                "colbert_linear.pt",
            ),
            (
                "m-7b-Q4_K_M.gguf",
                "m-7b-IQ2_XXS.gguf m-7b-f16.gguf mmproj-m-7b-f16.gguf",
                "mmproj-m-7b-f16.gguf",
            ),
            (
                "u/diffusion_pytorch_model.fp16.safetensors",
                "u/diffusion_pytorch_model.bin all.ckpt",
                "all.ckpt",
            ),
            ("m-q4_0.gguf", "m-q8_0-vae.gguf config.json", "m-q8_0-vae.gguf"),
        ] {
            assert_eq!(
                lost(kept.split(' ').chain(dropped.split(' ')), kept.split(' ')).join(" "),
                expected
            );
        }
    }

    #[test]
    fn first_matching_pattern_selects_weights_only() {
        let all = [
            "tokenizer.model",
            "m-1.safetensors",
            "m.safetensors.index.json",
            "p.bin",
            "q/m.Q4_K_M.gguf",
        ];
        let selected = |patterns: &[&str]| {
            let mut files = all.to_vec();
            let patterns = patterns.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
            select(&mut files, |path| path, &patterns).then(|| files.join(" "))
        };
        assert_eq!(
            selected(&["*.h5", "*.safetensors", "*.bin"]).unwrap(),
            all[..3].join(" ")
        );
        assert_eq!(selected(&["p.bin"]).unwrap(), "tokenizer.model p.bin");
        assert_eq!(selected(&["q*q4_K*.gguf"]).unwrap(), "tokenizer.model q/m.Q4_K_M.gguf");
        assert_eq!([selected(&[]), selected(&["*.model", "p.b*.bin"])], [None, None]);
    }
}
