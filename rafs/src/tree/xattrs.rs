//! Extended attributes of nodes, most of which have none.

use std::collections::{BTreeMap, btree_map};
use std::ffi::OsString;
use std::ops::{Deref, DerefMut};

type Map = BTreeMap<OsString, Vec<u8>>;

static NONE: Map = BTreeMap::new();

/// Extended attributes by full name. The map is boxed, so an empty one takes a third of the space.
#[derive(Debug, Clone, Default)]
pub struct Xattrs(Option<Box<Map>>);

impl Deref for Xattrs {
    type Target = Map;

    fn deref(&self) -> &Map {
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl DerefMut for Xattrs {
    fn deref_mut(&mut self) -> &mut Map {
        self.0.get_or_insert_default()
    }
}

impl PartialEq for Xattrs {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Xattrs {}

impl From<Map> for Xattrs {
    fn from(map: Map) -> Self {
        Self((!map.is_empty()).then(|| Box::new(map)))
    }
}

impl<const N: usize> From<[(OsString, Vec<u8>); N]> for Xattrs {
    fn from(pairs: [(OsString, Vec<u8>); N]) -> Self {
        Map::from(pairs).into()
    }
}

impl From<Xattrs> for Map {
    fn from(xattrs: Xattrs) -> Self {
        xattrs.0.map_or_else(Self::new, |map| *map)
    }
}

impl FromIterator<(OsString, Vec<u8>)> for Xattrs {
    fn from_iter<I: IntoIterator<Item = (OsString, Vec<u8>)>>(pairs: I) -> Self {
        pairs.into_iter().collect::<Map>().into()
    }
}

impl<'x> IntoIterator for &'x Xattrs {
    type Item = (&'x OsString, &'x Vec<u8>);
    type IntoIter = btree_map::Iter<'x, OsString, Vec<u8>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
