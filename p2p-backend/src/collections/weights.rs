//! Selects among the formats and quantizations of a model. Files that hold no weights always stay.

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
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == path };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = path.strip_prefix(first).and_then(|path| path.strip_suffix(last));
    between.is_some_and(|between| {
        middle.split('*').try_fold(between, |left, part| Some(left.split_once(part)?.1)).is_some()
    })
}

/// Keeps the weight files of the first pattern that matches one. Returns false, and keeps all, if none does.
pub(super) fn select<T>(files: &mut Vec<T>, path: impl Fn(&T) -> &str, patterns: &[String]) -> bool {
    let verdict = |pattern: &str, file: &T| of_weights(path(file)).map(|path| matches(pattern, &path));
    let mut patterns = patterns.iter().map(|pattern| pattern.to_lowercase());
    let chosen = patterns.find(|pattern| files.iter().any(|file| verdict(pattern, file) == Some(true)));
    chosen.map(|pattern| files.retain(|file| verdict(&pattern, file) != Some(false))).is_some()
}

pub(super) fn is_weights(path: &str) -> bool {
    of_weights(path).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_matching_pattern_selects_weights_only() {
        let all = ["tokenizer.model", "m-1.safetensors", "m.safetensors.index.json", "p.bin", "q/m.Q4_K_M.gguf"];
        let selected = |patterns: &[&str]| {
            let (mut files, patterns) = (all.to_vec(), patterns.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>());
            select(&mut files, |path| path, &patterns).then(|| files.join(" "))
        };
        assert_eq!(selected(&["*.h5", "*.safetensors", "*.bin"]).unwrap(), all[..3].join(" "));
        assert_eq!(selected(&["p.bin"]).unwrap(), "tokenizer.model p.bin");
        assert_eq!(selected(&["q*q4_K*.gguf"]).unwrap(), "tokenizer.model q/m.Q4_K_M.gguf");
        assert_eq!([selected(&[]), selected(&["*.model", "p.b*.bin"])], [None, None]);
    }
}
