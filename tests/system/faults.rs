//! Corruption, outages, kills and fuzz inputs.

mod corpora;
mod corruption;
mod fault_matrix;
mod kills;
mod link_collapse;
mod outages;
