//! Turns the layers of an image or artifact into trees and blobs, for the commands that convert or compare.

pub(super) mod artifact;
pub(super) mod base;
pub(super) mod files;
pub(super) mod layer;
