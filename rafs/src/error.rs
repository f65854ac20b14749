//! Errors of parsing and decoding.

/// An error in parsing a bootstrap or a blob's tables.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// A field has an invalid value.
    #[error("{what} at byte {at} is invalid: {why}")]
    Invalid {
        /// The structure or field.
        what: &'static str,
        /// Its offset.
        at: u64,
        /// The cause.
        why: String,
    },
    /// A structure reaches beyond the end.
    #[error("{what} at byte {at} reaches beyond the end ({len} bytes)")]
    Truncated {
        /// The structure.
        what: &'static str,
        /// Its offset.
        at: u64,
        /// The size of the input.
        len: u64,
    },
    /// A valid image that this reader cannot read.
    #[error("{0} is not supported")]
    Unsupported(String),
    /// The same, where the user can do something about it.
    #[error("{cause}: {remedy}")]
    Refused {
        /// What the image has.
        cause: String,
        /// What to do.
        remedy: &'static str,
    },
    /// A file beside a bootstrap of Nydus 3 is unreadable or invalid.
    #[error("{name}: {why}; convert the original image again")]
    BlobMeta {
        /// The file.
        name: String,
        /// The cause.
        why: String,
    },
}

/// Creates the error for an invalid field.
pub(crate) fn invalid(what: &'static str, at: u64, why: impl Into<String>) -> FormatError {
    FormatError::Invalid {
        what,
        at,
        why: why.into(),
    }
}

/// An error in decoding stored bytes.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The decoder does not accept the bytes.
    #[error("the stored bytes are not valid {codec}")]
    Invalid {
        /// Name of the codec.
        codec: &'static str,
        /// The decoder's error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The decoded length differs from the chunk's.
    #[error("decompressed to {found} bytes, expected {wanted}")]
    Length {
        /// The expected length.
        wanted: usize,
        /// The actual length; `wanted + 1` stands for anything longer.
        found: usize,
    },
    /// The chunk is a member of a batch or gzip stream, which must be decoded as a whole.
    #[error("a part of a batch or gzip stream cannot be decoded by itself")]
    Member,
}

impl DecodeError {
    pub(crate) fn length(wanted: usize, found: usize) -> Self {
        Self::Length { wanted, found }
    }

    pub(crate) fn invalid(codec: &'static str, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        let source = source.into();
        Self::Invalid { codec, source }
    }
}
