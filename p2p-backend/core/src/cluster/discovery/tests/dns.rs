//! Encodes the responses of a mock DNS server. The system tests compile this file too.

use std::net::Ipv4Addr;

/// A DNS record; the name is in wire format.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    name: Vec<u8>,
    kind: u16,
    data: Vec<u8>,
}

impl Record {
    /// An A record.
    pub(crate) fn address(name: &str, address: Ipv4Addr) -> Self {
        Self {
            name: wire(name),
            kind: 1,
            data: address.octets().to_vec(),
        }
    }

    /// An SRV record.
    pub(crate) fn service(name: &str, port: u16, target: &str) -> Self {
        // Priority and weight come first.
        Self {
            name: wire(name),
            kind: 33,
            data: [&[0; 4][..], &port.to_be_bytes(), &wire(target)].concat(),
        }
    }
}

/// Answers a query from `records`; none if it is malformed.
pub(crate) fn answer(question: &[u8], records: &[Record]) -> Option<Vec<u8>> {
    let end = 12 + question.get(12..)?.iter().position(|byte| *byte == 0)? + 1;
    let name = &question[12..end];
    let kind = question.get(end..end + 2)?;
    let found: Vec<&Record> = records
        .iter()
        .filter(|record| record.name == name && record.kind.to_be_bytes() == kind)
        .collect();
    // The response echoes the question, and each answer points to its name.
    let mut answer = question[..2].to_vec();
    answer.extend([0x81, 0x80, 0, 1, 0, u8::try_from(found.len()).ok()?, 0, 0, 0, 0]);
    answer.extend(question.get(12..end + 4)?);
    for record in found {
        answer.extend([0xc0, 12]);
        answer.extend(kind);
        answer.extend([0, 1, 0, 0, 0, 60, 0, u8::try_from(record.data.len()).ok()?]);
        answer.extend(&record.data);
    }
    Some(answer)
}

fn wire(name: &str) -> Vec<u8> {
    let label = |label: &str| [&[u8::try_from(label.len()).unwrap_or(0)], label.as_bytes()].concat();
    name.split('.').flat_map(label).chain([0]).collect()
}
