//! The public names of earlier releases. Each module is re-exported by the module of that name.

#[deprecated = "renamed to `MAX_READ_PIECES`"]
pub use crate::scheduler::MAX_READ_PIECES as LONGEST_READ;

pub(crate) mod grid {
    #[deprecated = "renamed to `MAX_PIECES`"]
    pub use crate::grid::MAX_PIECES as MOST_PIECES;
}

pub(crate) mod protocol {
    #[deprecated = "renamed to `MAX_…`"]
    pub use crate::protocol::{MAX_HOLDERS as MOST_HOLDERS, MAX_OBJECTS as MOST_OBJECTS, MAX_UPDATES as MOST_UPDATES};
}

pub(crate) mod wire {
    #[deprecated = "renamed to `MAX_…`"]
    pub use crate::wire::{MAX_MESSAGE_SIZE as MOST_BYTES, MAX_ORIGIN as MOST_ORIGIN};
}
