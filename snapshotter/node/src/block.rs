//! Shoal's lines in a file of the operator's. They stand between two comments, so taking them out leaves the bytes
//! that were there.

pub(crate) const BEGIN: &str = "# Begin of Shoal's mirror. shoal-node rewrites these lines.";
const END: &str = "# End of Shoal's mirror.";

/// Returns `text` with `lines` at the offset `at`, which is the start of a line or the end.
pub(crate) fn insert(text: &str, at: usize, lines: &str) -> String {
    let (before, after) = text.split_at(at);
    format!("{before}\n{BEGIN}\n{lines}{END}\n{after}")
}

/// Undoes [`insert`], and keeps what was edited around the block since.
pub(crate) fn remove(text: &str) -> String {
    let parts = text
        .split_once(BEGIN)
        .and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    let Some((before, after)) = parts else {
        return text.to_owned();
    };
    let after = after.strip_prefix("\r\n").or(after.strip_prefix('\n')).unwrap_or(after);
    // The line end before the block is ours, unless it has come to separate two lines.
    let own = before
        .strip_suffix('\n')
        .filter(|own| matches!(*own, "" | "\u{feff}") || own.ends_with('\n') || after.is_empty());
    [own.unwrap_or(before), after].concat()
}
