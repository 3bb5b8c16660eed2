//! Reads the replies of primaries, and encodes requests.

use shards::reply::Reply;

use crate::resp::split_header;

/// Splits `frames` into the content of a leading bulk or verbatim string and the bytes after it.
pub(super) fn string(frames: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = split_header(frames)?;
    let (content, rest) = rest.split_at_checked(usize::try_from(len).ok()?)?;
    Some((content, rest.get(2..)?))
}

pub(super) fn is_error(frame: &[u8]) -> bool {
    frame.first() == Some(&b'-')
}

/// Appends a request, which has the same encoding as an array reply.
pub(super) fn put_request(out: &mut Reply, words: &[&[u8]]) {
    out.array(words.len());
    words.iter().for_each(|word| out.bulk(word));
}
