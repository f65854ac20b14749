//! Deprecated paths and names of the released library. A module that had such names re-exports its namesake here.

#[deprecated = "use `prefetch::predict`"]
pub use crate::prefetch::predict as startup;

/// The former path of [`crate::prefetch::file_list`].
#[deprecated = "use `prefetch::file_list`"]
pub mod hot {
    pub use crate::prefetch::file_list::{Hot, HotError};
}

/// The former parent of [`crate::layer::directory`].
#[deprecated = "use `layer::directory`"]
pub mod source {
    pub use crate::layer::directory;
}

pub(crate) mod prefetch {
    #[deprecated = "use `prefetch::patterns`"]
    pub use crate::prefetch::patterns::{directory, read};
}
