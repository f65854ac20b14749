//! Deprecated paths and names of the released library. Each `pub(crate)` module is re-exported by the module of that
//! name.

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

pub(crate) mod prefetch {
    #[deprecated = "use `prefetch::patterns`"]
    pub use crate::prefetch::patterns::{directory, read};
}

pub(crate) mod allocator {
    #[deprecated]
    pub use crate::allocator::{limit_malloc_arenas as be_modest, trim_heap as give_back};
}

pub(crate) mod bootstrap {
    #[deprecated]
    pub use crate::bootstrap::{SpooledBootstrap as Written, with_id as named};
}

pub(crate) mod dictionary {
    #[deprecated]
    pub use crate::dictionary::{DictionaryBlob as KnownBlob, DictionaryBuilder as Gathering, SharedBlobs as Common};
}

pub(crate) mod inspect {
    #[deprecated]
    pub use crate::image::inspect::InspectError as Unclear;
}

pub(crate) mod output {
    #[deprecated]
    pub use crate::image::output::{BlobTarget as BlobPlace, BootstrapTarget as BootstrapPlace};
}

pub(crate) mod layer {
    #[deprecated]
    pub use crate::layer::EntryError as Refusal;
}

pub(crate) mod reference {
    #[deprecated]
    pub use crate::layer::reference::{IndexedLayer as Referred, RawLayer as Raw};
}

pub(crate) mod stream {
    #[deprecated]
    pub use crate::layer::stream::LayerCompression as Packing;
}

pub(crate) mod fetch {
    #[deprecated]
    pub use crate::nydusify::fetch::PlatformFilter as Wanted;
}

pub(crate) mod verify {
    #[deprecated]
    pub use crate::verify::{CompareMode as Rigour, VerifiedBlob as Sound};
}

pub(crate) mod nydusify {
    /// The former path of [`crate::nydusify::dictionary`].
    #[deprecated = "use `nydusify::dictionary`"]
    pub mod known {
        pub use crate::nydusify::dictionary::{ChunkDict as Known, ChunkDictRef as Named};
    }

    /// The former path of [`crate::nydusify::location`].
    #[deprecated = "use `nydusify::location`"]
    pub mod place {
        pub use crate::nydusify::location::{Location as Place, LocationError as PlaceError};
    }
}
