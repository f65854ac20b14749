//! The whole system against real kernels, containerd and registries: one program, because most of its code is shared.

mod apply;
mod archives;
mod campaign;
mod containerd;
mod corpora;
mod estargz;
mod faults;
mod fixtures;
mod formats;
mod forms;
mod kills;
mod layers;
mod machine;
mod model;
mod nodes;
mod oracle;
mod owners;
mod package;
mod parade;
mod programs;
mod push;
mod samples;
mod sources;
mod starts;
mod strange;
mod weather;
