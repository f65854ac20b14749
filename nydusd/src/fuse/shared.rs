//! Files that several images have in common, and that are one inode to the kernel.
//!
//! Such a file belongs to all of them alike, because the kernel never says for which image it asks:
//!
//! | part of the file | how it stays independent of one image |
//! | --- | --- |
//! | its node id | It is only a number, which each image maps to an inode of its own ([`borrowed`]). |
//! | its names | Each stays valid for as long as the kernel may ask for it ([`names`]). |
//! | its waiting reads | They queue apart from those of any single image ([`super::waiting`]). |
//! | its source | An image that stalls or fails is passed over ([`super::filesystem`]). |
//! | its cached data | The other images copy it before one is unmounted (`daemon/sharing.rs`). |

pub(crate) mod borrowed;
mod list;
pub(crate) mod names;
