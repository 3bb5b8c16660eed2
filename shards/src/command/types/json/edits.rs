//! The JSON commands that change numbers, booleans, strings and arrays.

use base::room::STEP_BYTES;
use store::Edit;
use store::json::{Json, JsonError, MAX_TEXT_BYTES, Path};
use store::pace;

use super::{Done, NO_KEY, Plan, no_path_or};
use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};
use crate::reply::{Protocol, Reply};

const NOT_ARRAY: &str = "not an array";

/// The planned edit, if any, of one value matched by a JSON path, and the result to reply with.
/// `None` for a value of the wrong type.
type Planned<'e, T> = Result<Option<(Option<Edit<'e>>, T)>, CommandError>;

/// Edits each value that `path` matches, and returns the results in order. A legacy path (one
/// without a leading `$`) must match a value of the right type; `reason` completes that error
/// message.
fn edit_each<'e, T>(
    c: &mut Context<'_>,
    path: &Path<'_>,
    reason: &str,
    mut plan_one: impl FnMut(&Json) -> Planned<'e, T>,
) -> Result<Vec<Option<T>>, CommandError> {
    let key = c.key(1);
    let document = c.document(key)?.0.ok_or(NO_KEY)?;
    let (mut plan, mut results) = (Plan::new(Some(document)), Vec::new());
    for found in document.select(path)? {
        pace::item();
        let (edit, result) = plan_one(found.value)?.unzip();
        edit.flatten().map_or(Ok(()), |edit| plan.add(found.location, edit))?;
        results.push(result);
    }
    if path.is_legacy && results.iter().all(Option::is_none) {
        return Err(no_path_or(path, reason));
    }
    // A value that a union selects twice is edited once.
    pace::sort_by(&mut plan.edits, |a, b| a.0.cmp(&b.0));
    plan.edits.dedup_by(|a, b| {
        pace::item();
        a.0 == b.0
    });
    c.edit_document(key, plan)?;
    Ok(results)
}

/// Replies with the last result for a legacy JSON path (one without a leading `$`), and otherwise
/// with all results.
fn reply_each<T>(
    reply: &mut Reply,
    path: &Path<'_>,
    results: Vec<Option<T>>,
    encode: impl Fn(&mut Reply, T),
) -> Done {
    if path.is_legacy {
        results.into_iter().flatten().next_back().into_iter().for_each(|last| encode(reply, last));
        return Ok(());
    }
    reply.array(results.len());
    for result in results {
        match result {
            Some(result) => encode(reply, result),
            None => reply.null(),
        }
    }
    Ok(())
}

/// Executes JSON.NUMINCRBY, JSON.NUMMULTBY and JSON.NUMPOWBY.
pub(crate) fn arithmetic(c: &mut Context<'_>) -> Done {
    type Operation = (fn(i64, i64) -> Option<i64>, fn(f64, f64) -> f64);
    let (exact, rounded): Operation = match c.spec.name {
        "json.numincrby" => (i64::checked_add, |a, b| a + b),
        "json.nummultby" => (i64::checked_mul, |a, b| a * b),
        _ => (|base, exponent| base.checked_pow(exponent.try_into().ok()?), f64::powf),
    };
    let (path, operand) = (c.json_path(2)?, Json::parse(c.args.at(3))?);
    let results = edit_each(c, &path, "does not contains a number", |value| {
        let Some(number) = value.as_f64() else { return Ok(None) };
        let new = match (value, &operand, operand.as_f64().map(|it| rounded(number, it))) {
            (.., None) => return Err(CommandError::Text("ERR bad input number")),
            (Json::Integer(a), Json::Integer(b), _) => {
                Json::Integer(exact(*a, *b).ok_or(CommandError::Text("ERR numeric overflow"))?)
            }
            (.., Some(new)) if new.is_finite() => Json::Float(new),
            _ => return Err(CommandError::Text("ERR result is not a number")),
        };
        Ok(Some((Some(Edit::Set(new.clone())), new)))
    })?;
    if c.reply.protocol == Protocol::Resp3 {
        c.reply.array(results.len());
        results
            .iter()
            .for_each(|it| super::reads::encode_resp(c.reply, it.as_ref().unwrap_or(&Json::Null)));
    } else if path.is_legacy {
        return reply_each(c.reply, &path, results, |reply, number| reply.bulk(&number.to_text()));
    } else {
        c.reply.bulk(
            &Json::Array(pace::each(results).map(Option::unwrap_or_default).collect()).to_text(),
        );
    }
    Ok(())
}

pub(crate) fn toggle(c: &mut Context<'_>) -> Done {
    let path = c.json_path(2)?;
    let results = edit_each(c, &path, "not a bool", |value| match value {
        Json::Bool(old) => Ok(Some((Some(Edit::Set(Json::Bool(!old))), !old))),
        _ => Ok(None),
    })?;
    reply_each(c.reply, &path, results, |reply, new| {
        if path.is_legacy { reply.text(new) } else { reply.count(new.into()) }
    })
}

pub(crate) fn strappend(c: &mut Context<'_>) -> Done {
    c.limit_json_arguments(4)?;
    let path = c.json_path(if c.args.len() == 4 { 2 } else { 3 })?;
    let operand = Json::parse(c.args.at(c.args.len() - 1))?;
    let results = edit_each(c, &path, "not a string", |value| match (value, &operand) {
        (Json::String(old), Json::String(tail)) => {
            Ok(Some((Some(Edit::Append(tail)), old.len() + tail.len())))
        }
        (Json::String(_), _) => Err(super::reads::wrong_type("string", &operand)),
        _ => Ok(None),
    })?;
    reply_each(c.reply, &path, results, Reply::count)
}

/// Implements JSON.ARRINSERT and JSON.ARRAPPEND. Inserts the command's arguments from position
/// `first` on into each matched array, at the array index `index`, or at the end if that is `None`.
fn insert(c: &mut Context<'_>, index: Option<i64>, first: usize) -> Done {
    let (path, new) =
        (c.json_path(2)?, c.args.from(first).map(Json::parse).collect::<Result<Vec<_>, _>>()?);
    let results = edit_each(c, &path, NOT_ARRAY, |value| {
        let Json::Array(items) = value else { return Ok(None) };
        let len = items.len() as i64;
        let at = index.map_or(len, |index| if index < 0 { index + len } else { index });
        let at = usize::try_from(at).ok().filter(|at| *at <= items.len());
        let at = at.ok_or(CommandError::Text("ERR index out of bounds"))?;
        let copies = pace::each(&new).cloned().collect();
        Ok(Some((Some(Edit::Splice(at..at, copies)), items.len() + new.len())))
    })?;
    pace::free(new);

    reply_each(c.reply, &path, results, Reply::count)
}

pub(crate) fn arrappend(c: &mut Context<'_>) -> Done {
    insert(c, None, 3)
}

pub(crate) fn arrinsert(c: &mut Context<'_>) -> Done {
    insert(c, Some(c.integer(3)?), 4)
}

/// Converts an index into a position in a non-empty array. An out-of-range index is clamped to the
/// nearest end.
pub(super) fn clamp(index: i64, len: usize) -> usize {
    (if index < 0 { index + len as i64 } else { index }).clamp(0, len as i64 - 1) as usize
}

pub(crate) fn arrpop(c: &mut Context<'_>) -> Done {
    c.limit_json_arguments(4)?;
    let (path, index) = (c.json_path(2)?, if c.args.len() == 4 { c.integer(3)? } else { -1 });
    let mut popped_bytes = 0;
    let results = edit_each(c, &path, NOT_ARRAY, |value| match value {
        Json::Array(items) if items.is_empty() => Ok(Some((None, None))),
        Json::Array(items) => {
            let at = clamp(index, items.len());
            let text = items[at].to_text();

            let steps = popped_bytes / STEP_BYTES;
            popped_bytes += text.len();
            if popped_bytes > MAX_TEXT_BYTES {
                return Err(JsonError::TooLarge.into());
            }

            // A path can match one array many times, and the reply copies each text.
            if popped_bytes / STEP_BYTES > steps {
                ask(popped_bytes)?;
            }
            Ok(Some((Some(Edit::Splice(at..at + 1, Vec::new())), Some(text))))
        }
        _ => Ok(None),
    })?;
    reply_each(c.reply, &path, results, |reply, text| match text {
        Some(text) => reply.bulk(&text),
        None => reply.null(),
    })
}

pub(crate) fn arrtrim(c: &mut Context<'_>) -> Done {
    let (key, path, start, stop) = (c.key(1), c.json_path(2)?, c.integer(3)?, c.integer(4)?);
    let document = c.document(key)?.0.ok_or(NO_KEY)?;
    let (mut plan, mut results, mut seen) =
        (Plan::new(Some(document)), Vec::new(), std::collections::BTreeSet::new());
    for found in document.select(&path)? {
        pace::lookup();
        let Json::Array(items) = found.value else {
            results.push(None);
            continue;
        };
        let len = items.len();
        let kept = if start >= len as i64 || len == 0 {
            0..0
        } else {
            clamp(start, len)..clamp(stop, len) + 1
        };
        let removed = if kept.is_empty() { [0..len, 0..0] } else { [kept.end..len, 0..kept.start] };
        if seen.insert(found.location.clone()) {
            for range in removed.into_iter().filter(|range| !range.is_empty()) {
                plan.add(found.location.clone(), Edit::Splice(range, Vec::new()))?;
            }
        }
        results.push(Some(kept.len()));
    }
    if path.is_legacy && results.iter().all(Option::is_none) {
        return Err(no_path_or(&path, NOT_ARRAY));
    }
    c.edit_document(key, plan)?;
    reply_each(c.reply, &path, results, Reply::count)
}
