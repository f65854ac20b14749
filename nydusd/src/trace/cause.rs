//! Why chunks are fetched.

/// The reason for a fetch. The numbers are kept in the chunks' slots, where 0 means none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// A reader waits for the chunk.
    Miss = 1,
    /// An earlier start has read it.
    Profile,
    /// The image's prefetch table or the mount names its file.
    Table,
    /// It is in a program or library that is being loaded.
    Code,
    /// It is in the package of a module that was read.
    Package,
    /// It is in a package beside those.
    Siblings,
    /// It is in a program that another one names.
    Helpers,
    /// It lies near a miss.
    Neighbours,
    /// It follows a miss, or the position of a sequential reader.
    ReadAhead,
    /// Its whole file, blob or image is wanted.
    Whole,
}

impl Cause {
    pub(crate) const COUNT: usize = Self::Whole as usize;

    /// Returns its name in a trace.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Miss => "miss",
            Self::Profile => "profile",
            Self::Table => "prefetch table",
            Self::Code => "related code",
            Self::Package => "related modules",
            Self::Siblings => "related packages",
            Self::Helpers => "related programs",
            Self::Neighbours => "neighbors",
            Self::ReadAhead => "read-ahead",
            Self::Whole => "whole files",
        }
    }
}
