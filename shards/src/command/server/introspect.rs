//! COMMAND and its subcommands, which describe the command table to clients.

#![forbid(unsafe_code)]

use store::{glob, pace};

use crate::command::Group;
use crate::command::lookup::find;
use crate::command::spec::{CommandSpec, Flags};
use crate::command::syntax::{self, ArgKind, ArgSyntax};
use crate::command::table::COMMANDS;
use crate::command::{CommandError, Context};
use crate::command::{KeySearch, KeySpec};
use crate::command::{builtin, lookup};
use crate::reply::Reply;

type Done = Result<(), CommandError>;

fn top_level() -> impl Iterator<Item = &'static CommandSpec> + Clone {
    COMMANDS.iter().filter(|spec| !spec.is_subcommand)
}

pub(crate) fn command(c: &mut Context<'_>) -> Done {
    c.reply.array(top_level().count());
    top_level().for_each(|spec| describe(c.reply, spec));
    Ok(())
}

pub(crate) fn count(c: &mut Context<'_>) -> Done {
    c.reply.count(top_level().count());
    Ok(())
}

pub(crate) fn info(c: &mut Context<'_>) -> Done {
    if c.args.len() == 2 {
        return command(c);
    }
    c.reply.array(c.args.len() - 2);
    for name in c.args.from(2) {
        match find(name) {
            Some(spec) => describe(c.reply, spec),
            None => c.reply.null(),
        }
    }
    Ok(())
}

/// Encodes one entry of COMMAND INFO (<https://valkey.io/commands/command/>).
fn describe(reply: &mut Reply, spec: &'static CommandSpec) {
    const ENTRY_NS: u64 = 1_500;

    base::spend(ENTRY_NS);

    let names = |reply: &mut Reply, names: &[&str]| {
        reply.set(names.len());
        names.iter().for_each(|name| reply.simple(name));
    };
    reply.array(10);
    reply.bulk(spec.name.as_bytes());
    reply.integer(spec.arity.into());
    names(reply, &spec.flags.names());
    reply.integer(spec.keys.first.into());
    reply.integer(spec.keys.last.into());
    reply.integer(if spec.keys.first == 0 { 0 } else { spec.keys.step.into() });
    names(reply, &spec.categories());
    reply.set(spec.tips.len());
    spec.tips.iter().for_each(|tip| reply.bulk(tip.as_bytes()));
    key_specs(reply, spec);
    reply.array(spec.subcommands().count());
    spec.subcommands().for_each(|sub| describe(reply, sub));
}

fn key_specs(reply: &mut Reply, spec: &CommandSpec) {
    reply.set(spec.key_access.len());
    for (n, access) in spec.key_access.iter().enumerate() {
        let is_last = n + 1 == spec.key_access.len();
        let counted = spec.keys.counted > 0 && is_last;
        let first = if counted {
            i64::from(spec.keys.counted)
        } else {
            i64::from(spec.keys.first.max(1)) + n as i64
        };
        let notes = match spec.name {
            _ if access.ends_with("variable_flags") => {
                Some("RW and ACCESS due to the optional `GET` argument")
            }
            "eval" | "fcall" => Some(
                "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE",
            ),
            "eval_ro" | "fcall_ro" => Some(
                "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS",
            ),
            _ => None,
        };
        reply.map(3 + usize::from(notes.is_some()));
        if let Some(notes) = notes {
            reply.bulk(b"notes");
            reply.bulk(notes.as_bytes());
        }
        reply.bulk(b"flags");
        key_flags(reply, access);
        if spec.keys == KeySpec::STREAMS {
            keyword_spec(reply, "STREAMS", if spec.name == "xread" { 1 } else { 4 }, (-1, 2));
            continue;
        }
        if let Some(KeySearch::Store(start)) = spec.keys.search.filter(|_| is_last) {
            keyword_spec(reply, "STORE", start.into(), (0, 0));
            continue;
        }
        reply.bulk(b"begin_search");
        reply.map(2);
        reply.bulk(b"type");
        reply.bulk(b"index");
        reply.bulk(b"spec");
        reply.map(1);
        reply.bulk(b"index");
        reply.integer(first);
        reply.bulk(b"find_keys");
        reply.map(2);
        reply.bulk(b"type");
        reply.bulk(if counted { b"keynum" } else { b"range" });
        reply.bulk(b"spec");
        reply.map(3);
        let step = i64::from(spec.keys.step);
        let last = match spec.keys.last {
            _ if !is_last => 0,
            last @ ..0 => last.into(),
            // One key specification that covers two keys.
            last if n == 0 && !counted => i64::from((last - spec.keys.first).max(0)),
            _ => 0,
        };
        let how = match counted {
            true => {
                let step = spec.keys.counted_step() as i64;
                [("keynumidx", 0), ("firstkey", 1), ("keystep", step)]
            }
            false => [("lastkey", last), ("keystep", step), ("limit", 0)],
        };
        for (name, value) in how {
            reply.bulk(name.as_bytes());
            reply.integer(value);
        }
    }
}

/// Describes keys that follow `keyword`, which is searched from argument `start` on.
fn keyword_spec(reply: &mut Reply, keyword: &str, start: i64, (last, limit): (i64, i64)) {
    let words = |reply: &mut Reply, words: &[&str]| {
        words.iter().for_each(|word| reply.bulk(word.as_bytes()));
    };
    reply.bulk(b"begin_search");
    reply.map(2);
    words(reply, &["type", "keyword", "spec"]);
    reply.map(2);
    words(reply, &["keyword", keyword, "startfrom"]);
    reply.integer(start);
    reply.bulk(b"find_keys");
    reply.map(2);
    words(reply, &["type", "range", "spec"]);
    reply.map(3);
    for (name, value) in [("lastkey", last), ("keystep", 1), ("limit", limit)] {
        reply.bulk(name.as_bytes());
        reply.integer(value);
    }
}

fn key_flags(reply: &mut Reply, access: &str) {
    reply.set(access.split(' ').count());
    access.split(' ').for_each(|flag| reply.simple(flag));
}

pub(crate) fn docs(c: &mut Context<'_>) -> Done {
    let wanted: Vec<&'static CommandSpec> = if c.args.len() == 2 {
        top_level().collect()
    } else {
        c.args.from(2).filter_map(find).collect()
    };
    c.reply.map(wanted.len());
    wanted.into_iter().for_each(|spec| document(c.reply, spec));
    Ok(())
}

fn document(reply: &mut Reply, spec: &'static CommandSpec) {
    let items = syntax::parse(spec.syntax);
    let subcommands = spec.subcommands().count();
    reply.bulk(spec.name.as_bytes());
    reply.map(4 + usize::from(!items.is_empty()) + usize::from(subcommands > 0));
    for (name, value) in [
        ("summary", spec.summary),
        ("since", spec.since),
        ("group", spec.group.name()),
        ("complexity", spec.complexity),
    ] {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
    if !items.is_empty() {
        reply.bulk(b"arguments");
        arguments(reply, &items);
    }
    if subcommands > 0 {
        reply.bulk(b"subcommands");
        reply.map(subcommands);
        spec.subcommands().for_each(|sub| document(reply, sub));
    }
}

fn arguments(reply: &mut Reply, items: &[ArgSyntax]) {
    reply.array(items.len());
    items.iter().for_each(|item| argument(reply, item));
}

fn argument(reply: &mut Reply, item: &ArgSyntax) {
    let mut pairs: Vec<(&str, &str)> = Vec::new();
    let mut parts: Vec<ArgSyntax> = Vec::new();
    match &item.kind {
        ArgKind::Value { name, token } => {
            let kind = syntax::kind_of(name);
            pairs.extend([("name", *name), ("type", kind), ("display_text", *name)]);
            pairs.extend(token.map(|token| ("token", token)));
        }
        ArgKind::Token(word) => {
            pairs.extend([("name", *word), ("type", "pure-token"), ("token", *word)]);
        }
        ArgKind::OneOf(choices) => {
            pairs.extend([("name", "choice"), ("type", "oneof")]);
            for choice in choices {
                let kind = match &choice[..] {
                    [only] => only.kind.clone(),
                    several => ArgKind::Block(several.to_vec()),
                };
                parts.push(ArgSyntax { kind, optional: false, multiple: false });
            }
        }
        ArgKind::Block(items) => {
            pairs.extend([("name", "block"), ("type", "block")]);
            parts.clone_from(items);
        }
    }
    let flags: Vec<&str> = [(item.optional, "optional"), (item.multiple, "multiple")]
        .into_iter()
        .filter(|(on, _)| *on)
        .map(|(_, name)| name)
        .collect();
    reply.map(pairs.len() + usize::from(!flags.is_empty()) + usize::from(!parts.is_empty()));
    for (name, value) in pairs {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
    if !flags.is_empty() {
        reply.bulk(b"flags");
        reply.set(flags.len());
        flags.iter().for_each(|flag| reply.simple(flag));
    }
    if !parts.is_empty() {
        reply.bulk(b"arguments");
        arguments(reply, &parts);
    }
}

pub(crate) fn list(c: &mut Context<'_>) -> Done {
    let mut names: Vec<&str> = COMMANDS
        .iter()
        .filter(|spec| spec.group != Group::Memcached)
        .map(|spec| spec.name)
        .collect();
    match c.args.len() {
        2 => {}
        5 if c.args.at(2).eq_ignore_ascii_case(b"filterby") => {
            let value = c.args.at(4);
            let lower = String::from_utf8_lossy(value).to_lowercase();
            match c.args.at(3).to_ascii_lowercase().as_slice() {
                b"pattern" => {
                    let pattern = c.pattern(4)?;
                    names.retain(|name| glob::matches(pattern, name.as_bytes(), true));
                }
                b"aclcat" => names.retain(|name| {
                    let category = format!("@{lower}");
                    find(name.as_bytes())
                        .is_some_and(|spec| spec.categories().contains(&category.as_str()))
                }),
                b"module" => names.clear(),
                _ => return Err(CommandError::Syntax),
            }
        }
        _ => return Err(CommandError::Syntax),
    }
    c.reply.array(names.len());
    names.iter().for_each(|name| c.reply.bulk(name.as_bytes()));
    Ok(())
}

/// The command given to COMMAND GETKEYS, and the indexes of its keys.
fn command_and_keys(c: &Context<'_>) -> Result<(&'static CommandSpec, Vec<usize>), CommandError> {
    let mut spec =
        lookup(c.args.at(2)).ok_or(CommandError::Text("ERR Invalid command specified"))?;
    if spec.flags.has(Flags::CONTAINER)
        && let Some(name) = c.args.get(3)
    {
        spec = crate::command::lookup::subcommand(spec, name)
            .ok_or(CommandError::Text("ERR Invalid command specified"))?;
    }
    let len = c.args.len() - 2;
    if spec.keys.is_none() {
        return Err(CommandError::Text("ERR The command has no key arguments"));
    }
    if !spec.takes(len) {
        return Err(CommandError::Text("ERR Invalid number of arguments specified for command"));
    }
    let numbers: Vec<usize> = (2..c.args.len()).collect();
    let line = c.args.pick(&numbers);
    let keys: Vec<usize> = pace::each(spec.keys.of(&line.as_args())).map(|n| n + 2).collect();
    // Keys counted by `numkeys` are mandatory. Scripts may have none, so an invalid count means no
    // keys there.
    let needs_keys = (spec.keys.counted > 0 || spec.keys == KeySpec::STREAMS)
        && !spec.flags.has(Flags::NO_MANDATORY_KEYS);
    if needs_keys && keys.len() <= spec.keys.positions(len).count() {
        return Err(CommandError::Text("ERR Invalid arguments specified for command"));
    }
    Ok((spec, keys))
}

pub(crate) fn getkeys(c: &mut Context<'_>) -> Done {
    let (_, numbers) = command_and_keys(c)?;
    c.reply.array(numbers.len());
    numbers.into_iter().for_each(|n| c.reply.bulk(c.args.at(n)));
    Ok(())
}

pub(crate) fn getkeysandflags(c: &mut Context<'_>) -> Done {
    let (spec, numbers) = command_and_keys(c)?;
    // SET with GET reads as well; that is what the flags of COMMAND INFO allow for.
    let reads = c.args.from(5).any(|word| word.eq_ignore_ascii_case(b"get"));

    c.reply.array(numbers.len());
    for (n, number) in numbers.into_iter().enumerate() {
        c.reply.array(2);
        c.reply.bulk(c.args.at(number));
        let access = spec.key_access.get(n).or(spec.key_access.last()).copied().unwrap_or("RO");
        let access = match access.strip_suffix(" variable_flags") {
            Some(both) if reads => both,
            Some(_) => "OW update",
            None => access,
        };
        key_flags(c.reply, access);
    }
    Ok(())
}

/// The HELP subcommand of a container: lists each subcommand with its summary.
pub(crate) fn help(c: &mut Context<'_>) -> Done {
    let parent = c.spec.parent().and_then(|name| builtin(name.as_bytes()));
    let Some(parent) = parent else { return Err(CommandError::Syntax) };
    let title = parent.name.to_uppercase();
    let mut lines =
        vec![format!("{title} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:")];
    for sub in parent.subcommands() {
        let name = sub.name.split_once('|').map_or("", |(_, name)| name).to_uppercase();
        lines.push(format!("{name} {}", sub.syntax).trim_end().to_string());
        lines.push(format!("    {}", sub.summary));
    }
    c.reply.array(lines.len());
    lines.iter().for_each(|line| c.reply.simple(line));
    Ok(())
}
