//! Tests that span several modules.

mod edits;
