//! Reads the answers of object stores.

use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;

/// Returns the texts of the XML elements of a name, up to where the document is cut off or malformed.
pub fn elements(xml: &str, name: &str) -> impl Iterator<Item = String> {
    let mut reader = Reader::from_str(xml);
    std::iter::from_fn(move || {
        loop {
            match reader.read_event().ok()? {
                Event::Start(tag) if tag.name().as_ref() == name.as_bytes() => {
                    let text = reader.read_text(tag.name()).ok()?.decode().ok()?;
                    return unescape(&text).ok().map(String::from);
                }
                Event::Eof => return None,
                _ => {}
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_unescaped_and_survive_a_cut() {
        let xml = "<?xml version='1.0'?><List xmlns='a'><Key>a&amp;&#98;</Key><Keys>c</Keys><Key></Key><Key>cu";
        assert_eq!(Vec::from_iter(elements(xml, "Key")), ["a&b", ""]);
    }
}
