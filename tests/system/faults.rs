//! Corruption, outages, kills and fuzz inputs.

mod campaign;
mod corpora;
mod corruption;
mod fault_matrix;
mod kills;
mod link_collapse;
mod outages;
