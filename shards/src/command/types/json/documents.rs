//! The JSON commands that get, set, merge and delete values of any type.

use std::collections::BTreeSet;

use store::json::{
    Elements, Json, JsonError, Location, Match, Members, Path, Step, Style, TextWriter, follow,
};
use store::pace;
use store::{Document, Edit, Key};

use super::{Done, Plan, no_path, outermost};
use crate::command::types::options::is;
use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};

const NOT_AT_ROOT: CommandError = CommandError::Text("ERR new objects must be created at the root");

/// Writes the values that a JSON path has matched as JSON text: the first one if `is_single`, or
/// else an array of all.
fn write_matches(
    writer: &mut TextWriter<'_>,
    matches: Vec<Match<'_>>,
    is_single: bool,
) -> Result<(), JsonError> {
    let written = match matches.first().filter(|_| is_single) {
        Some(first) => writer.value(first.value),
        None => writer.array(matches.iter().map(|it| it.value)),
    };

    pace::free(matches);
    written
}

/// Whether a word after FORMAT is that option's value. Otherwise both are legacy paths.
fn is_format(word: &[u8]) -> bool {
    ["string", "expand", "expand1"].iter().any(|name| is(word, name))
}

pub(crate) fn get(c: &mut Context<'_>) -> Done {
    let (mut style, mut paths, mut args) =
        (Style::default(), Vec::new(), c.args.from(2).peekable());
    let mut format = &b"string"[..];
    while let Some(word) = args.next() {
        let option = match word {
            _ if is(word, "indent") => &mut style.indent,
            _ if is(word, "newline") => &mut style.newline,
            _ if is(word, "space") => &mut style.space,
            _ if is(word, "format") && args.peek().is_some_and(|it| is_format(it)) => &mut format,
            _ => {
                paths.extend((!is(word, "noescape")).then(|| Path::parse(word)).transpose()?);
                continue;
            }
        };
        *option = args.next().ok_or_else(|| c.wrong_number())?;
    }
    if !is(format, "string") {
        return Err(CommandError::Text("ERR only FORMAT STRING is supported"));
    }
    if paths.is_empty() {
        paths.push(Path::parse(b".")?);
    }
    let (document, reply) = c.document(c.key(1))?;
    let Some(document) = document else {
        reply.null();
        return Ok(());
    };
    let (is_legacy, mut writer) = (paths.iter().all(|path| path.is_legacy), TextWriter::new(style));
    let select = |path| match document.select(path)? {
        matches if is_legacy && matches.is_empty() => Err(no_path(path)),
        matches => Ok(matches),
    };
    if let [path] = &paths[..] {
        write_matches(&mut writer, select(path)?, is_legacy)?;
    } else {
        paths.iter().filter(|_| is_legacy).try_for_each(|path| select(path).map(pace::free))?;
        let mut seen = BTreeSet::new();
        let members =
            paths.iter().filter(|path| seen.insert(path.text)).map(|path| (path.text, path));
        writer.object(members, |writer, path| {
            write_matches(writer, document.select(path)?, is_legacy)
        })?;
    }
    reply.bulk(&writer.out);
    pace::free(writer.out);
    Ok(())
}

pub(crate) fn mget(c: &mut Context<'_>) -> Done {
    let (last, path) = (c.args.len() - 1, c.json_path(c.args.len() - 1)?);
    c.reply.array(last - 1);
    for number in 1..last {
        let mut writer = TextWriter::new(Style::default());
        if let Ok((Some(document), _)) = c.document(c.key(number)) {
            let matches = document.select(&path)?;
            if !path.is_legacy || !matches.is_empty() {
                write_matches(&mut writer, matches, path.is_legacy)?;
            }
        }
        if writer.out.is_empty() { c.reply.null() } else { c.reply.bulk(&writer.out) }
    }
    Ok(())
}

/// Adds an edit to `plan` that inserts `value` as the object member that `path` names, if its
/// parent is an object.
fn plan_insertion<'p>(
    plan: &mut Plan<'p>,
    document: &Document,
    path: &'p Path<'_>,
    value: Json,
) -> Done {
    match path.steps().and_then(<[_]>::split_last) {
        Some((Step::Name(name), parent)) => match follow(document.root(), parent) {
            Some(Match { location, value: Json::Object(_) }) => {
                Ok(plan.add(location, Edit::Insert(name, value))?)
            }
            _ => Ok(()),
        },
        Some((Step::Index(_), _)) => Err(CommandError::Text("ERR array index out of range")),
        None => Err(CommandError::Text("ERR wrong static path")),
    }
}

/// Computes the edits of a JSON.SET without applying them. `must_exist` is `Some(true)` for XX, and
/// `Some(false)` for NX.
fn plan_set<'p>(
    document: Option<&Document>,
    path: &'p Path<'_>,
    value: Json,
    must_exist: Option<bool>,
) -> Result<Plan<'p>, CommandError> {
    let mut plan = Plan::new(document);
    let mut matches = document.map_or(Ok(Vec::new()), |it| it.select(path).map(outermost))?;
    match (document, matches.pop()) {
        (_, found) if must_exist.is_some_and(|must_exist| must_exist != found.is_some()) => {}
        (_, Some(last)) => {
            matches
                .into_iter()
                .try_for_each(|it| plan.add(it.location, Edit::Set(value.clone())))?;
            plan.add(last.location, Edit::Set(value))?;
        }
        (Some(document), None) => plan_insertion(&mut plan, document, path, value)?,
        (None, None) if path.is_root() => plan.add(Location::new(), Edit::Set(value))?,
        (None, None) => return Err(NOT_AT_ROOT),
    }
    Ok(plan)
}

fn reply_if_edited(c: &mut Context<'_>, key: Key<'_>, plan: Plan<'_>) -> Done {
    if c.edit_document(key, plan)? {
        c.reply.ok()
    } else {
        c.reply.null()
    }
    Ok(())
}

pub(crate) fn set(c: &mut Context<'_>) -> Done {
    let (mut must_exist, mut options) = (None, c.args.from(4));
    while let Some(word) = options.next() {
        if (is(word, "nx") || is(word, "xx")) && must_exist.is_none() {
            must_exist = Some(is(word, "xx"));
        } else if !is(word, "fpha") {
            return Err(CommandError::Syntax);
        } else if !options
            .next()
            .is_some_and(|it| ["fp16", "bf16", "fp32", "fp64"].iter().any(|name| is(it, name)))
        {
            return Err(CommandError::Text("ERR invalid FPHA type"));
        }
    }
    let (key, path, value) = (c.key(1), c.json_path(2)?, Json::parse(c.args.at(3))?);
    let plan = plan_set(c.document(key)?.0, &path, value, must_exist)?;
    reply_if_edited(c, key, plan)
}

pub(crate) fn mset(c: &mut Context<'_>) -> Done {
    if c.args.len() % 3 != 1 {
        return Err(c.wrong_number());
    }
    // Everything is checked against the old documents first, so that an error changes nothing.
    let mut writes = Vec::new();
    let mut growth = 0;
    for number in (1..c.args.len()).step_by(3) {
        let (key, path, value) =
            (c.key(number), c.json_path(number + 1)?, Json::parse(c.args.at(number + 2))?);
        growth += plan_set(c.document(key)?.0, &path, value.clone(), None)?.growth;
        writes.push((key, path, value));
    }
    ask(growth)?;

    let mut has_all = true;
    for (key, path, value) in writes {
        let document = c.document(key)?.0;
        has_all &= match base::room::unlimited(|| plan_set(document, &path, value, None)) {
            Ok(plan) => c.edit_document(key, plan)?,
            Err(_) => false, // an earlier write has replaced the same document
        };
    }
    if has_all {
        c.reply.ok()
    } else {
        c.reply.null()
    }
    Ok(())
}

/// The result of applying a JSON merge patch (RFC 7396) to a value that is not an object: the patch
/// without its null members.
fn without_nulls(patch: &Json) -> Json {
    let Json::Object(members) = patch else { return patch.clone() };
    let kept = members.iter().filter(|(_, value)| **value != Json::Null);
    Json::Object(Vec::from_iter(kept.map(|(name, it)| (name.clone(), without_nulls(it)))).into())
}

fn plan_merge<'p>(
    plan: &mut Plan<'p>,
    target: Match<'_>,
    patch: &'p Json,
) -> Result<(), JsonError> {
    let Match { location, value } = target;
    match (value, patch) {
        (Json::Object(members), Json::Object(patches)) => {
            patches.iter().try_for_each(|(name, patch)| match members.find(name) {
                Some((position, value)) => plan_merge(
                    plan,
                    Match { location: [&location[..], &[position as u32]].concat(), value },
                    patch,
                ),
                None if *patch == Json::Null => Ok(()),
                None => plan.add(location.clone(), Edit::Insert(name, without_nulls(patch))),
            })
        }
        (_, Json::Null) if !location.is_empty() => plan.add(location, Edit::Remove),
        _ => plan.add(location, Edit::Set(without_nulls(patch))),
    }
}

pub(crate) fn merge(c: &mut Context<'_>) -> Done {
    let (key, path, patch) = (c.key(1), c.json_path(2)?, Json::parse(c.args.at(3))?);
    let document = c.document(key)?.0;
    let matches = document.map_or(Ok(Vec::new()), |it| it.select(&path).map(outermost))?;
    if matches.is_empty() {
        // As in RedisJSON, a value for a missing key or path keeps its nulls.
        let is_null = patch == Json::Null;
        let mut plan = plan_set(document, &path, patch, None)?;
        if document.is_none() || !is_null || plan.edits.pop().is_none() {
            return reply_if_edited(c, key, plan);
        }
    } else {
        let mut plan = Plan::new(document);
        matches.into_iter().try_for_each(|target| plan_merge(&mut plan, target, &patch))?;
        c.edit_document(key, plan)?;
    }
    c.reply.ok();
    Ok(())
}

/// Applies the edit that `edit_of` returns to each value that the command's JSON path matches,
/// except values nested in another match. Replies with the number of edits.
fn edit_outermost(
    c: &mut Context<'_>,
    mut edit_of: impl FnMut(&Json) -> Option<Edit<'static>>,
) -> Done {
    c.limit_json_arguments(3)?;
    let (key, path) = (c.key(1), c.json_path(2)?);
    let document = c.document(key)?.0;
    let (mut plan, mut matches) =
        (Plan::new(document), document.map_or(Ok(Vec::new()), |it| it.select(&path))?);
    matches.retain(|it| {
        pace::item();
        edit_of(it.value).is_some()
    });
    for Match { location, value } in outermost(matches) {
        edit_of(value).map_or(Ok(()), |edit| plan.add(location, edit))?;
    }
    c.reply.count(plan.edits.len());
    c.edit_document(key, plan).map(drop)
}

pub(crate) fn del(c: &mut Context<'_>) -> Done {
    edit_outermost(c, |_| Some(Edit::Remove))
}

pub(crate) fn clear(c: &mut Context<'_>) -> Done {
    c.document(c.key(1))?.0.ok_or(super::NO_KEY)?;
    edit_outermost(c, |value| match value {
        Json::Array(items) if !items.is_empty() => {
            Some(Edit::Set(Json::Array(Elements::default())))
        }
        Json::Object(members) if !members.is_empty() => {
            Some(Edit::Set(Json::Object(Members::default())))
        }
        _ => value.as_f64().filter(|number| *number != 0.0).map(|_| Edit::Set(Json::Integer(0))),
    })
}
