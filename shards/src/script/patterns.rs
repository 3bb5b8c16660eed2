//! `string.find`, `match`, `gmatch` and `gsub` on the interruptible [`super::matcher`].
//!
//! `prelude.lua` implements `gsub` with a function or table as the replacement, because only Lua
//! code propagates their errors unchanged.

#![forbid(unsafe_code)]

use mlua::{Lua, MultiValue, Table, Value};

use super::arguments::{Arguments, Failed, finish};
use super::engine::{append, pause};
use super::matcher::{Capture, Matcher};
use super::steps;

type Done = Result<MultiValue, Failed>;

/// Converts captures to Lua values.
fn values(lua: &Lua, text: &[u8], captures: Vec<Capture>) -> Result<Vec<Value>, Failed> {
    let value = |capture| -> Result<Value, Failed> {
        Ok(match capture {
            Capture::Bytes(start, end) => Value::String(lua.create_string(&text[start..end])?),
            Capture::Position(at) | Capture::Open(at) => Value::Integer(at as i64 + 1),
        })
    };
    captures.into_iter().map(value).collect()
}

/// Strips a leading `^` anchor, and returns whether there was one.
fn anchored(pattern: &[u8]) -> (&[u8], bool) {
    match pattern.strip_prefix(b"^") {
        Some(rest) => (rest, true),
        None => (pattern, false),
    }
}

/// Converts Lua's `init` argument (1-based, or negative from the end) to an offset.
fn start(place: i64, len: usize) -> usize {
    let len = len as i64;
    let place = if place < 0 { (len + place + 1).max(0) } else { place };
    (place - 1).clamp(0, len) as usize
}

fn search(lua: &Lua, arguments: &Arguments<'_>, finds: bool) -> Done {
    let (text, pattern) = (arguments.text(1)?, arguments.text(2)?);
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let start = start(arguments.integer_or(3, 1)?, text.len());
    let plain = !matches!(arguments.get(4), Value::Nil | Value::Boolean(false));
    steps::charge(steps::of_bytes(pattern.len()));
    let special = pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte));
    if finds && (plain || !special) {
        let found = find_plain(&text[start..], &pattern)?.map(|at| start + at);
        return Ok(match found {
            Some(at) => [at as i64 + 1, (at + pattern.len()) as i64]
                .map(Value::Integer)
                .into_iter()
                .collect(),
            None => MultiValue::from_vec(vec![Value::Nil]),
        });
    }
    let (pattern, at_start) = anchored(&pattern);
    let mut may_go_on = pause;
    let mut matcher = Matcher::new(&text, pattern, &mut may_go_on);
    for from in start..=text.len() {
        if let Some(end) = matcher.at(from)? {
            let mut found = Vec::new();
            if finds {
                found.extend([from as i64 + 1, end as i64].map(Value::Integer));
            }
            if !finds || matcher.catches() {
                found.extend(values(lua, &text, matcher.captures(from..end)?)?);
            }
            return Ok(MultiValue::from_vec(found));
        }
        if at_start {
            break;
        }
    }
    Ok(MultiValue::from_vec(vec![Value::Nil]))
}

/// Bytes that a plain (non-pattern) `string.find` compares before the script yields.
const PLAIN_BYTES: usize = 1 << 20;

fn find_plain(text: &[u8], wanted: &[u8]) -> Result<Option<usize>, Failed> {
    let Some(first) = wanted.first() else { return Ok(Some(0)) };
    let (mut at, mut compared) = (0, 0);
    while let Some(next) = memchr::memchr(*first, &text[at..]) {
        steps::spend(2 + (next + wanted.len()) / steps::COMPARED_BYTES_PER_STEP)?;
        at += next;
        if text[at..].starts_with(wanted) {
            return Ok(Some(at));
        }
        at += 1;
        compared += next + wanted.len();
        if compared > PLAIN_BYTES {
            compared = 0;
            pause()?;
        }
    }
    steps::charge((text.len() - at) / steps::COMPARED_BYTES_PER_STEP);
    Ok(None)
}

/// Finds the next match of a Lua pattern from an offset, for `gmatch` and `gsub`. Returns its
/// start, end and captures, or nothing.
///
/// The fourth Lua argument says whether `^` anchors the pattern, which it does not in `gmatch`.
fn match_from(lua: &Lua, arguments: &Arguments<'_>) -> Done {
    let (text, pattern) = (arguments.text(1)?, arguments.text(2)?);
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let from = arguments.integer_or(3, 0)?.max(0) as usize;
    let anchors = arguments.get(4) == Value::Boolean(true);
    let (pattern, at_start) = if anchors { anchored(&pattern) } else { (&pattern[..], false) };
    let mut may_go_on = pause;
    let mut matcher = Matcher::new(&text, pattern, &mut may_go_on);
    for from in from..=text.len() {
        if let Some(end) = matcher.at(from)? {
            let mut found = [from, end].map(|at| Value::Integer(at as i64)).to_vec();
            found.extend(values(lua, &text, matcher.captures(from..end)?)?);
            return Ok(MultiValue::from_vec(found));
        }
        if at_start {
            break;
        }
    }
    Ok(MultiValue::new())
}

fn put_template(
    template: &[u8],
    (text, whole): (&[u8], std::ops::Range<usize>),
    captures: &[Capture],
    out: &mut Vec<u8>,
) -> Result<(), Failed> {
    let mut bytes = template.iter().copied();
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        match bytes.next() {
            Some(b'0') => append(out, &text[whole.clone()])?,
            Some(digit) if digit.is_ascii_digit() => {
                match captures.get(usize::from(digit - b'1')) {
                    Some(Capture::Bytes(start, end)) => append(out, &text[*start..*end])?,
                    Some(Capture::Position(at) | Capture::Open(at)) => {
                        out.extend_from_slice((at + 1).to_string().as_bytes());
                    }
                    None => return Err("invalid capture index".into()),
                }
            }
            Some(other) => out.push(other),
            None => out.push(0), // as Lua 5.1, which finds the end of its string there
        }
    }
    Ok(())
}

fn replace(lua: &Lua, arguments: &Arguments<'_>) -> Done {
    let (text, pattern) = (arguments.text(1)?, arguments.text(2)?);
    if !matches!(arguments.get(3), Value::String(_) | Value::Integer(_) | Value::Number(_)) {
        return Err(arguments.wrong(3, "string/function/table expected"));
    }
    let template = arguments.text(3)?;
    let template = template.as_bytes();
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let max = arguments.integer_or(4, text.len() as i64 + 1)?;
    let (pattern, at_start) = anchored(&pattern);
    if super::engine::lacks_room_for_copy(text.len()) {
        return Err("not enough memory".into());
    }

    let (mut out, mut at, mut count) = (Vec::with_capacity(text.len()), 0, 0);
    let mut may_go_on = pause;
    let mut matcher = Matcher::new(&text, pattern, &mut may_go_on);
    while count < max {
        let end = matcher.at(at)?;
        if let Some(end) = end {
            steps::spend(steps::VALUE + steps::of_bytes(template.len()))?;
            count += 1;
            let captures = matcher.captures(at..end)?;
            put_template(&template, (&text, at..end), &captures, &mut out)?;
            if super::engine::is_too_large(out.len()) {
                return Err("not enough memory".into());
            }
        }
        match end {
            Some(end) if end > at => at = end,
            _ if at < text.len() => {
                out.push(text[at]);
                at += 1;
            }
            _ => break,
        }
        if at_start {
            break;
        }
    }
    out.extend_from_slice(&text[at.min(text.len())..]);
    let new = Value::String(lua.create_string(&out)?);
    Ok(MultiValue::from_vec(vec![new, Value::Integer(count)]))
}

/// Builds the pattern functions of `string`, and the step function with which `prelude.lua`
/// iterates over matches.
pub(super) fn functions(lua: &Lua) -> mlua::Result<(Table, mlua::Function)> {
    let table = lua.create_table()?;
    type Run = fn(&Lua, &Arguments<'_>) -> Done;
    let all: [(&'static str, Run); 3] = [
        ("find", |lua, arguments| search(lua, arguments, true)),
        ("match", |lua, arguments| search(lua, arguments, false)),
        ("gsub", replace),
    ];
    for (name, run) in all {
        let function = lua.create_function(move |lua, values: MultiValue| {
            finish(lua, run(lua, &Arguments::new(lua, name, values)))
        })?;
        table.raw_set(name, function)?;
    }
    let step = lua.create_function(|lua, values: MultiValue| {
        finish(lua, match_from(lua, &Arguments::new(lua, "gmatch", values)))
    })?;
    Ok((table, step))
}
