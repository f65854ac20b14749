//! `nydusify` and `nydus-image`, against containerd, the upstream builder and independent readers.

mod archives;
mod edge_images;
mod model;
mod nydus_image;
mod nydusify;
mod oracle;
mod push;
pub(crate) mod random_layers;
