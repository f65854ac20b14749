//! Names of directory entries.

use std::borrow::Borrow;
use std::ffi::{OsStr, OsString};
use std::ops::Deref;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::Path;

use smallvec::SmallVec;

/// Names up to this length, which are most, are stored inline.
const INLINE_LEN: usize = 16;

/// The name of an entry; any bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, derive_more::Debug)]
#[debug("{:?}", &**self)]
pub struct Name(SmallVec<[u8; INLINE_LEN]>);

impl Deref for Name {
    type Target = OsStr;

    fn deref(&self) -> &OsStr {
        OsStr::from_bytes(&self.0)
    }
}

// Both are ordered by their bytes.
impl Borrow<OsStr> for Name {
    fn borrow(&self) -> &OsStr {
        self
    }
}

impl AsRef<OsStr> for Name {
    fn as_ref(&self) -> &OsStr {
        self
    }
}

impl AsRef<Path> for Name {
    fn as_ref(&self) -> &Path {
        Path::new(&**self)
    }
}

impl From<&OsStr> for Name {
    fn from(name: &OsStr) -> Self {
        Self(SmallVec::from_slice(name.as_bytes()))
    }
}

impl From<OsString> for Name {
    fn from(name: OsString) -> Self {
        let bytes = name.into_vec();
        Self(if bytes.len() > INLINE_LEN {
            SmallVec::from_vec(bytes)
        } else {
            SmallVec::from_slice(&bytes)
        })
    }
}

impl From<&str> for Name {
    fn from(name: &str) -> Self {
        OsStr::new(name).into()
    }
}

impl From<String> for Name {
    fn from(name: String) -> Self {
        OsString::from(name).into()
    }
}

impl PartialEq<str> for Name {
    fn eq(&self, other: &str) -> bool {
        **self == *other
    }
}
