//! System tests against the real kernel, containerd and registries. They are one binary, because they share most of
//! their code.

mod aged_disk;
mod chart;
mod cluster;
mod collections;
mod convert;
mod faults;
mod manual;
mod monitoring;
mod package;
mod promises;
mod registries;
mod reuse;
mod runtime;
mod unconverted;
mod usage;
