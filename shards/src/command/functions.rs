//! FUNCTION: loads, lists and removes libraries. FCALL runs like EVAL, in `scripting`.
//!
//! Changes run on all shards under one lock, so that every shard has the same libraries.

#![forbid(unsafe_code)]

use store::Section;
use store::glob;
use store::rdb::{libraries_payload, parse_libraries};

use super::catalog_changes::apply_once;
use super::types::options::is;
use super::working_memory::ask;
use super::{CommandError, Context};
use crate::reply::Reply;
use crate::script::{Libraries, Library, read_metadata};

type Done = Result<(), CommandError>;

/// Maximum total size of all libraries' code. Every shard compiles them.
const MAX_CODE_BYTES: usize = 64 << 20;

fn lossy_text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}

/// The treatment of existing libraries in FUNCTION LOAD and FUNCTION RESTORE.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    Append,
    Replace,
    Flush,
}

fn remove_all(c: &mut Context<'_>) {
    let all = c.shard.store.catalog.iter(Section::Library);
    for name in all.map(|(name, _)| name.to_vec()).collect::<Vec<_>>() {
        c.shard.define(Section::Library, &name, &[]);
    }
}

/// Loads the function libraries whose source is in `codes`: all of them, or none if one is invalid
/// or collides with another. `quote` surrounds a library's name in the error message.
fn add(c: &mut Context<'_>, codes: &[&[u8]], policy: Policy, quote: &str) -> Done {
    let mut result = match policy {
        Policy::Flush => Libraries::default(),
        _ => c.shard.scripts.libraries.clone(),
    };
    let names = codes.iter().map(|code| Ok(read_metadata(code)?.1));
    let names = names.collect::<Result<Vec<_>, CommandError>>()?;
    for (name, code) in names.iter().zip(codes) {
        let is_repeated = c.shard.catalog_changes.is_received(Section::Library, name)
            && c.shard.store.catalog.get(Section::Library, name) == Some(code);
        if policy == Policy::Replace || is_repeated {
            result.remove(name);
        }
    }
    let kept = result.iter().map(|library| library.source.text.len());
    if kept.chain(codes.iter().map(|code| code.len())).sum::<usize>() > MAX_CODE_BYTES {
        return Err(CommandError::Text("ERR The code of all libraries is limited to 64 MiB"));
    }
    for (name, code) in names.iter().zip(codes) {
        if result.contains(name) {
            let name = lossy_text(name);
            return Err(CommandError::Other(format!(
                "ERR Library {quote}{name}{quote} already exists"
            )));
        }
        let library = c.shard.scripts.compile_library(code)?;
        let mut functions = library.functions.iter().map(|function| &function.script.text);
        if let Some(taken) = functions.find(|name| result.function(name).is_some()) {
            return Err(CommandError::Other(format!(
                "ERR Function {} already exists",
                lossy_text(taken)
            )));
        }
        result.insert(library);
    }
    if policy == Policy::Flush {
        remove_all(c);
    }
    // A function may move from one replaced library to another.
    names.iter().for_each(|name| c.shard.scripts.libraries.remove(name));
    names.iter().zip(codes).for_each(|(name, code)| c.shard.define(Section::Library, name, code));
    Ok(())
}

pub(super) fn load(c: &mut Context<'_>) -> Done {
    let name = read_metadata(c.args.at(c.args.len() - 1)).ok().map(|metadata| metadata.1);
    apply_once(c, Section::Library, name.as_deref(), load_library)
}

fn load_library(c: &mut Context<'_>) -> Done {
    let last = c.args.len() - 1;
    if let Some(option) = c.args.from(2).take(last - 2).find(|option| !is(option, "replace")) {
        return Err(CommandError::Other(format!(
            "ERR Unknown option given: {}",
            lossy_text(option)
        )));
    }
    let code = c.args.at(last);
    add(c, &[code], if last > 2 { Policy::Replace } else { Policy::Append }, "'")?;
    c.reply.bulk(&read_metadata(code)?.1);
    Ok(())
}

pub(super) fn delete(c: &mut Context<'_>) -> Done {
    apply_once(c, Section::Library, Some(c.args.at(2)), delete_library)
}

fn delete_library(c: &mut Context<'_>) -> Done {
    if c.shard.store.catalog.get(Section::Library, c.args.at(2)).is_none()
        && !c.shard.catalog_changes.is_received(Section::Library, c.args.at(2))
    {
        return Err(CommandError::Text("ERR Library not found"));
    }
    c.shard.define(Section::Library, c.args.at(2), &[]);
    c.reply.ok();
    Ok(())
}

pub(super) fn flush(c: &mut Context<'_>) -> Done {
    c.limit_arguments(3)?;
    if c.args.get(2).is_some_and(|word| !is(word, "sync") && !is(word, "async")) {
        return Err(CommandError::Text("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    }
    remove_all(c);
    c.reply.ok();
    Ok(())
}

pub(super) fn dump(c: &mut Context<'_>) -> Done {
    // The reply is a copy of the payload.
    ask(2 * c.shard.store.catalog.section_len(Section::Library))?;

    let codes = c.shard.store.catalog.iter(Section::Library).map(|(_, code)| code);
    c.reply.bulk(&libraries_payload(codes));
    Ok(())
}

pub(super) fn restore(c: &mut Context<'_>) -> Done {
    apply_once(c, Section::Library, None, restore_libraries)
}

fn restore_libraries(c: &mut Context<'_>) -> Done {
    c.limit_arguments(4)?;
    let policy = match c.args.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
        None | Some(b"append") => Policy::Append,
        Some(b"replace") => Policy::Replace,
        Some(b"flush") => Policy::Flush,
        _ => {
            return Err(CommandError::Text(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
    };
    let codes = parse_libraries(c.args.at(2));
    let codes = codes.map_err(|error| CommandError::Other(format!("ERR {error}")))?;
    add(c, &codes.iter().map(Vec::as_slice).collect::<Vec<_>>(), policy, "")?;
    c.reply.ok();
    Ok(())
}

pub(super) fn list(c: &mut Context<'_>) -> Done {
    let (mut pattern, mut with_code, mut n) = (None, false, 2);
    while let Some(word) = c.args.get(n) {
        n += 1;
        if !with_code && is(word, "withcode") {
            with_code = true;
        } else if pattern.is_some() || !is(word, "libraryname") {
            return Err(CommandError::Other(format!("ERR Unknown argument {}", lossy_text(word))));
        } else if n < c.args.len() {
            (pattern, n) = (Some(c.pattern(n)?), n + 1);
        } else {
            return Err(CommandError::Text("ERR library name argument was not given"));
        }
    }
    let matching = c.shard.scripts.libraries.iter().filter(|library| {
        pattern.is_none_or(|pattern| glob::matches(pattern, &library.name, true))
    });

    c.reply.guarded(|reply| {
        reply.array(matching.clone().count());
        matching.for_each(|library| encode_library(reply, library, with_code));
    })
}

fn encode_library(reply: &mut Reply, library: &Library, with_code: bool) {
    reply.map(3 + usize::from(with_code));
    for word in [&b"library_name"[..], &library.name, b"engine", b"LUA", b"functions"] {
        reply.bulk(word);
    }
    reply.array(library.functions.len());
    for function in &library.functions {
        reply.map(3);
        [&b"name"[..], &function.script.text, b"description"].iter().for_each(|it| reply.bulk(it));
        match &function.description {
            Some(description) => reply.bulk(description),
            None => reply.null(),
        }
        reply.bulk(b"flags");
        reply.set(function.flags.len());
        function.flags.iter().for_each(|flag| reply.simple(flag));
    }
    if with_code {
        reply.bulk(b"library_code");
        reply.bulk(&library.source.text);
    }
}

pub(super) fn stats(c: &mut Context<'_>) -> Done {
    let reply = &mut *c.reply;
    reply.map(2);
    reply.bulk(b"running_script");
    match c.shard.scripts.running_function().as_ref().and_then(|run| run.function.as_ref()) {
        Some((call, started)) => {
            let call = call.as_args();
            reply.map(3);
            [&b"name"[..], call.at(1), b"command"].iter().for_each(|word| reply.bulk(word));
            reply.array(call.len());
            call.from(0).for_each(|arg| reply.bulk(arg));
            reply.bulk(b"duration_ms");
            reply.integer((c.now.mono.since(*started).0 / 1_000_000) as i64);
        }
        None => reply.null(),
    }
    reply.bulk(b"engines");
    reply.map(1);
    reply.bulk(b"LUA");
    reply.map(2);
    reply.bulk(b"libraries_count");
    reply.count(c.shard.scripts.libraries.iter().len());
    reply.bulk(b"functions_count");
    reply.count(c.shard.scripts.libraries.function_count());
    Ok(())
}
