//! What all front ends share to answer a caller: ranges, preconditions and bodies.

pub(crate) mod body;
pub(crate) mod conditional;
pub(crate) mod prefetch;
pub(crate) mod range;
