//! Deprecated paths and methods of the released library. A former name within a module is declared in that module.

#[deprecated = "use `prefetch::predict`"]
pub use crate::prefetch::predict as startup;

/// The former path of [`crate::prefetch::file_list`].
#[deprecated = "use `prefetch::file_list`"]
pub mod hot {
    pub use crate::prefetch::file_list::{FileListError as HotError, PrefetchFile as Hot};
}

/// The former parent of [`crate::layer::directory`].
#[deprecated = "use `layer::directory`"]
pub mod source {
    pub use crate::layer::directory;
}

impl crate::oci::Platform {
    /// Returns whether an image for `offered` runs on this platform.
    #[deprecated]
    pub fn accepts(&self, offered: &Self) -> bool {
        self.distance(offered).is_some()
    }
}

impl crate::nydusify::progress::Progress {
    /// Draws no bars.
    #[deprecated]
    pub fn hidden() -> Self {
        Self::new(false)
    }
}
