//! The fuzz targets, and their helpers: splitting an input into fields, and repairing checksums.
//!
//! Checksums guard every format here, and a fuzzer cannot guess them. Most targets therefore have two modes. With the
//! input as it is, corruption must be rejected. With repaired checksums, the input reaches the code behind the
//! checksum. `targets.txt` lists the targets and the number of executions of each.

pub mod reseal;
pub(crate) mod sqs;
pub mod store;
pub mod targets;

/// Consumes a fuzzer input from the front. Once it is exhausted, it returns zeros and empty slices.
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn u8(&mut self) -> u8 {
        self.bytes(1).first().copied().unwrap_or(0)
    }

    pub fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.array())
    }

    pub fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.array())
    }

    pub fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.array())
    }

    /// Takes up to `count` bytes.
    pub fn bytes(&mut self, count: usize) -> &'a [u8] {
        let (bytes, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        bytes
    }

    /// Takes a field that is preceded by its two-byte length.
    pub fn length_prefixed(&mut self) -> &'a [u8] {
        let length = self.u16();
        self.bytes(length.into())
    }

    fn array<const N: usize>(&mut self) -> [u8; N] {
        let mut out = [0; N];
        let bytes = self.bytes(N);
        out[..bytes.len()].copy_from_slice(bytes);
        out
    }
}

/// Appends a field in the form that [`Input::length_prefixed`] reads.
pub fn put_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).expect("a seed is small");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(bytes);
}
