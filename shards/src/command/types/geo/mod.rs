//! Geo commands. Positions are members of a sorted set whose scores are geohashes.

#![forbid(unsafe_code)]

mod geohash;
mod polygon;
pub(crate) mod search;

use crate::command::{CommandError, Context};
use crate::reply::Reply;
use store::notify::EventClass;
use store::number;
use store::{Change, SortedSet};

use super::options::is;
use geohash::Point;

type Done = Result<(), CommandError>;

/// Parses the longitude at argument `n` and the latitude after it.
fn parse_point(c: &Context<'_>, n: usize) -> Result<Point, CommandError> {
    let degrees = |n| number::parse_double(c.args.at(n)).ok_or(CommandError::NotFloat);
    let (longitude, latitude) = (degrees(n)?, degrees(n + 1)?);
    Some(Point { longitude, latitude }).filter(|point| point.is_valid()).ok_or_else(|| {
        CommandError::Other(format!(
            "ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"
        ))
    })
}

/// Parses a unit into its length in meters.
fn parse_unit(unit: &[u8]) -> Result<f64, CommandError> {
    let units = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
    let meters = units.into_iter().find(|(name, _)| is(unit, name)).map(|(_, meters)| meters);
    meters.ok_or(CommandError::Text("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

fn reply_distance(reply: &mut Reply, distance: f64) {
    let mut text = Vec::with_capacity(16);
    store::number::write_fixed(&mut text, distance, 4);
    reply.bulk(&text);
}

fn reply_point(reply: &mut Reply, point: Point) {
    reply.array(2);
    for degrees in [point.longitude, point.latitude] {
        let text = format!("{degrees:.17}");
        reply.double_text(text.trim_end_matches('0').trim_end_matches('.').as_bytes());
    }
}

pub(crate) fn geoadd(c: &mut Context<'_>) -> Done {
    let args = c.args;
    let options =
        || args.from(2).take_while(|word| ["nx", "xx", "ch"].iter().any(|it| is(word, it)));
    let [only_new, only_existing, counts_changed] =
        ["nx", "xx", "ch"].map(|it| options().any(|word| is(word, it)));
    let first = 2 + options().count();
    if first == args.len() || !(args.len() - first).is_multiple_of(3) || (only_new && only_existing)
    {
        return Err(CommandError::Syntax);
    }
    let members =
        (first..args.len()).step_by(3).map(|n| Ok((parse_point(c, n)?.score(), args.at(n + 2))));
    let members = members.collect::<Result<Vec<_>, CommandError>>()?;
    let (mut added, mut moved) = (0, 0);
    c.change(c.key(1), |set: &mut Change<'_, SortedSet>| {
        for (score, member) in members {
            match set.view().score(member) {
                None if !only_existing => added += 1,
                Some(old) if !only_new && old != score => moved += 1,
                _ => continue,
            }
            set.set(member, score);
        }
    })?;
    if added + moved > 0 {
        c.notify(c.key(1), EventClass::SortedSet, "zadd");
    }
    c.reply.count(if counts_changed { added + moved } else { added });
    Ok(())
}

/// Replies with an array that has one element for each sorted set member named in the command's
/// arguments.
fn reply_members(
    c: &mut Context<'_>,
    found: fn(&mut Reply, Point),
    missing: fn(&mut Reply),
) -> Done {
    let args = c.args;
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    reply.array(args.len() - 2);
    for member in args.from(2) {
        match set.and_then(|set| set.score(member)) {
            Some(score) => found(reply, Point::from_score(score)),
            None => missing(reply),
        }
    }
    Ok(())
}

pub(crate) fn geopos(c: &mut Context<'_>) -> Done {
    reply_members(c, reply_point, Reply::null_array)
}

pub(crate) fn geohash(c: &mut Context<'_>) -> Done {
    reply_members(c, |reply, point| reply.bulk(&point.geohash()), Reply::null)
}

pub(crate) fn geodist(c: &mut Context<'_>) -> Done {
    let args = c.args;
    if args.len() > 5 {
        return Err(CommandError::Syntax);
    }
    let unit = args.get(4).map_or(Ok(1.0), parse_unit)?;
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    let point = |n| set?.score(args.at(n)).map(Point::from_score);
    match point(2).zip(point(3)) {
        Some((from, to)) => reply_distance(reply, from.distance(to) / unit),
        None => reply.null(),
    }
    Ok(())
}
