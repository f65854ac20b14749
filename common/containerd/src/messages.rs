//! The messages name only the fields that are used, with the numbers of the published API, which are the same from 1.6
//! to 2.x.
//!
//! Messages with the same encoding share a type: a response with one item decodes as a list.

use std::collections::HashMap;

use prost::Message;

pub type Labels = HashMap<String, String>;

macro_rules! messages {
    ($($name:ident { $($(#[$kind:meta])* $field:ident: $type:ty),* $(,)? })*) => {$(
        #[derive(Clone, PartialEq, Message)]
        pub struct $name { $($(#[$kind])* pub $field: $type),* }
    )*};
}

messages! {
    Named { #[prost(string, tag = "1")] name: String }
    Names { #[prost(message, repeated, tag = "1")] all: Vec<Named> }
    Timestamp { #[prost(uint64, tag = "1")] seconds: u64, #[prost(uint32, tag = "2")] nanos: u32 }
    Mask { #[prost(string, repeated, tag = "1")] paths: Vec<String> }
    Filters { #[prost(string, repeated, tag = "1")] filters: Vec<String> }
    Delete { #[prost(string, tag = "1")] name: String, #[prost(bool, tag = "2")] sync: bool }

    Plugins { #[prost(message, repeated, tag = "1")] all: Vec<Plugin> }
    Plugin {
        #[prost(string, tag = "1")] kind: String,
        #[prost(string, tag = "2")] id: String,
        #[prost(map = "string, string", tag = "5")] exports: Labels,
        #[prost(message, optional, tag = "7")] error: Option<Failure>,
    }
    Failure { #[prost(string, tag = "2")] message: String }

    Images { #[prost(message, repeated, tag = "1")] all: Vec<Image> }
    Image {
        #[prost(string, tag = "1")] name: String,
        #[prost(message, optional, tag = "3")] target: Option<Target>,
        #[prost(bytes, tag = "8")] updated_at: Vec<u8>,
    }
    Target { #[prost(string, tag = "2")] digest: String }

    Blobs { #[prost(message, repeated, tag = "1")] all: Vec<Blob> }
    Blob {
        #[prost(string, tag = "1")] digest: String,
        #[prost(bytes, tag = "3")] created_at: Vec<u8>,
        #[prost(map = "string, string", tag = "5")] labels: Labels,
    }
    UpdateBlob {
        #[prost(message, optional, tag = "1")] blob: Option<Blob>,
        #[prost(message, optional, tag = "2")] mask: Option<Mask>,
    }
    ReadBlob { #[prost(string, tag = "1")] digest: String, #[prost(int64, tag = "3")] size: i64 }
    WriteBlob {
        #[prost(int32, tag = "1")] action: i32,
        #[prost(string, tag = "2")] name: String,
        #[prost(string, tag = "4")] expected: String,
        #[prost(uint64, tag = "5")] offset: u64,
        #[prost(bytes, tag = "6")] data: Vec<u8>,
    }
    Data { #[prost(bytes, tag = "2")] data: Vec<u8> }

    SnapshotKey { #[prost(string, tag = "1")] snapshotter: String, #[prost(string, tag = "2")] key: String }
    Snapshots { #[prost(message, repeated, tag = "1")] all: Vec<Snapshot> }
    Snapshot { #[prost(string, tag = "2")] parent: String, #[prost(map = "string, string", tag = "6")] labels: Labels }
    Mounts { #[prost(message, repeated, tag = "1")] all: Vec<Mount> }
    Mount { #[prost(string, repeated, tag = "4")] options: Vec<String> }
    UpdateSnapshot {
        #[prost(string, tag = "1")] snapshotter: String,
        #[prost(message, optional, tag = "2")] snapshot: Option<Named>,
        #[prost(message, optional, tag = "3")] mask: Option<Mask>,
    }

    Containers { #[prost(message, repeated, tag = "1")] all: Vec<Container> }
    Container {
        #[prost(string, tag = "1")] id: String,
        #[prost(map = "string, string", tag = "2")] labels: Labels,
        #[prost(string, tag = "3")] image: String,
        #[prost(string, tag = "6")] snapshotter: String,
        #[prost(string, tag = "7")] snapshot: String,
    }
    UpdateContainer {
        #[prost(message, optional, tag = "1")] container: Option<Container>,
        #[prost(message, optional, tag = "2")] mask: Option<Mask>,
    }

    Processes { #[prost(message, repeated, tag = "1")] all: Vec<Process> }
    Process { #[prost(uint32, tag = "3")] pid: u32, #[prost(int32, tag = "4")] status: i32 }

    Lease { #[prost(string, tag = "1")] id: String, #[prost(map = "string, string", tag = "3")] labels: Labels }
    Resources { #[prost(message, repeated, tag = "1")] all: Vec<Resource> }
    Resource { #[prost(string, tag = "1")] id: String, #[prost(string, tag = "2")] kind: String }
    DeleteResource {
        #[prost(string, tag = "1")] lease: String,
        #[prost(message, optional, tag = "2")] resource: Option<Resource>,
    }

    FileSystems { #[prost(message, repeated, tag = "1")] all: Vec<FileSystem> }
    FileSystem { #[prost(message, optional, tag = "2")] mountpoint: Option<Named> }
    CriContainers { #[prost(message, repeated, tag = "1")] all: Vec<CriContainer> }
    CriContainer { #[prost(string, tag = "1")] id: String, #[prost(int32, tag = "6")] state: i32 }
    Sandboxes { #[prost(message, repeated, tag = "1")] all: Vec<Sandbox> }
    Sandbox { #[prost(string, tag = "1")] id: String, #[prost(int32, tag = "3")] state: i32 }
}

pub fn named(name: &str) -> Named {
    Named { name: name.to_owned() }
}
