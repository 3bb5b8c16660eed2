//! Asks for the room of the copies that a long request needs on its way to its keys.

#![forbid(unsafe_code)]

use shards::command::{
    Args, CommandSpec, DISCARDED_REQUEST, DISCARDED_WATCH, Span, incidental_copy_bytes,
    with_room_of,
};
use shards::room::{self, STEP_BYTES};

/// The memory of a request's copies. Its short arguments are copied if it waits, or runs on another shard.
#[cold]
pub(in crate::resp_server) fn copy_bytes(spec: Option<&CommandSpec>, args: &Args<'_>) -> usize {
    let copied: usize = args.spans().iter().map(|span| size_of::<Span>() + span.len as usize).sum();

    copied + spec.map_or(0, |spec| incidental_copy_bytes(spec, args))
}

/// Whether the node has room for the [copies](copy_bytes) of a request. The grant ends with the turn.
#[cold]
pub(in crate::resp_server) fn has_room_for_copies(
    spec: Option<&CommandSpec>,
    args: &Args<'_>,
) -> bool {
    let bytes = copy_bytes(spec, args);

    bytes < STEP_BYTES || with_room_of(spec, || room::take(bytes))
}

/// The name of the command that takes the place of a discarded request, and replies with `-OOM`.
pub(in crate::resp_server) fn stand_in_for(spec: Option<&CommandSpec>) -> &'static [u8] {
    if spec.is_some_and(|spec| spec.name == "watch") { DISCARDED_WATCH } else { DISCARDED_REQUEST }
}
