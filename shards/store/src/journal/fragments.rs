//! A batch that several shards have recorded, each one *fragment* with the changes of its own slots.

#![forbid(unsafe_code)]

use super::{BatchHead, Batches};

/// The fragments of one batch, each as its buffer and its index there.
#[derive(Clone, Debug)]
pub struct Fragments<I>(pub I);

impl<'a, I: Iterator<Item = (&'a Batches, usize)> + Clone> Fragments<I> {
    /// The size in bytes, including its header, that the batch takes in the journal file.
    pub fn file_bytes(&self) -> usize {
        let records = |(batches, n): (&Batches, _)| batches.file_bytes(n) - BatchHead::BYTES;
        BatchHead::BYTES + self.0.clone().map(records).sum::<usize>()
    }

    /// Copies the batch in file format from offset `from`, as far as it fits. Returns the bytes
    /// copied.
    pub fn copy(&self, from: usize, into: &mut [u8]) -> usize {
        let (mut skip, mut copied) = (from, 0);
        let mut put = |piece: &[u8]| {
            let skipped = skip.min(piece.len());
            skip -= skipped;
            let piece = &piece[skipped..];
            let len = piece.len().min(into.len() - copied);
            into[copied..copied + len].copy_from_slice(&piece[..len]);
            copied += len;
        };
        put(&BatchHead((self.file_bytes() - BatchHead::BYTES) as u64).encode());
        self.0.clone().for_each(|(batches, number)| batches.record_pieces(number, &mut put));
        copied
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Position;

    #[test]
    fn fragments_read_as_one_batch_from_any_offset() {
        let fragment = |records: &[u8]| {
            let mut batches = Batches::default();
            batches.records().push_encoded(records);
            batches.add_empty(Position(1));
            batches.end_fragment(Position(2), 3);
            batches
        };
        let buffers = [fragment(b"abc"), fragment(b""), fragment(b"de")];
        let fragments = Fragments(buffers.iter().map(|batches| (batches, 1)));
        let expected = b"\x05\0\0\0\0\0\0\0abcde";
        assert_eq!(fragments.file_bytes(), expected.len());
        for from in 0..expected.len() {
            let mut into = [0; 4];
            let copied = fragments.copy(from, &mut into);
            assert_eq!(into[..copied], expected[from..expected.len().min(from + 4)]);
        }
        assert_eq!(buffers[0].file_bytes(0), BatchHead::BYTES);
    }
}
