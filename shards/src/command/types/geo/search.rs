//! GEOSEARCH, GEOSEARCHSTORE and the older GEORADIUS commands.

use store::notify::EventClass;
use store::number;
use store::pace;
use store::{Change, Edge, SortedSet, View};

use super::geohash::{Point, Shape};
use super::polygon::Polygon;
use super::{Done, parse_point, parse_unit, reply_distance, reply_point};
use crate::command::types::options::require;
use crate::command::working_memory::{ELEMENT_BYTES, ask};
use crate::command::{CommandError, Context, Flags};
use crate::reply::Reply;

#[derive(Clone, Copy)]
enum Center<'a> {
    Member(&'a [u8]),
    Point(Point),
}

/// The WITHDIST, WITHHASH and WITHCOORD options.
#[derive(Clone, Copy, Default)]
struct Columns {
    distance: bool,
    hash: bool,
    coordinates: bool,
}

impl Columns {
    fn count(self) -> usize {
        usize::from(self.distance) + usize::from(self.hash) + usize::from(self.coordinates)
    }
}

#[derive(Default)]
struct Query<'a> {
    center: Option<Center<'a>>,
    /// The search area, and the length of its unit in meters.
    shape: Option<(Shape, f64)>,
    /// The search area of BYPOLYGON, if given. It cannot be combined with `center` or `shape`.
    polygon: Option<Polygon>,
    columns: Columns,
    is_descending: Option<bool>,
    count: Option<usize>,
    /// Whether ANY was given, so that the search ends after the first `count` matches.
    takes_any: bool,
    /// Index of the destination key.
    destination: Option<usize>,
    stores_distance: bool,
}

struct Match<'a> {
    member: &'a [u8],
    score: f64,
    /// The distance from the centre, in the unit of the query.
    distance: f64,
}

fn parse_length(c: &Context<'_>, n: usize, name: &str) -> Result<f64, CommandError> {
    number::parse_double(c.args.at(n))
        .ok_or_else(|| CommandError::Other(format!("ERR need numeric {name}")))
}

fn parse_circle(c: &Context<'_>, n: usize) -> Result<(Shape, f64), CommandError> {
    let radius = parse_length(c, n, "radius")?;
    require(radius >= 0.0, "ERR radius cannot be negative")?;
    let unit = parse_unit(c.args.at(n + 1))?;
    Ok((Shape::Circle { radius: radius * unit }, unit))
}

fn parse_rectangle(c: &Context<'_>, n: usize) -> Result<(Shape, f64), CommandError> {
    let (width, height) = (parse_length(c, n, "width")?, parse_length(c, n + 1, "height")?);
    require(width >= 0.0 && height >= 0.0, "ERR height or width cannot be negative")?;
    let unit = parse_unit(c.args.at(n + 2))?;
    Ok((Shape::Rectangle { width: width * unit, height: height * unit }, unit))
}

impl<'a> Query<'a> {
    /// Parses the option at argument `n` and returns the number of its values.
    fn parse_option(&mut self, c: &Context<'a>, n: usize) -> Result<usize, CommandError> {
        let (word, following) = (c.args.at(n).to_ascii_lowercase(), c.args.len() - 1 - n);
        let (is_search, may_store) =
            (c.spec.name.starts_with("geosearch"), c.spec.flags.has(Flags::WRITE));
        let mut values = 0;
        match (&word[..], following, self.center, self.shape) {
            (b"withdist", ..) => self.columns.distance = true,
            (b"withhash", ..) => self.columns.hash = true,
            (b"withcoord", ..) => self.columns.coordinates = true,
            (b"any", ..) => self.takes_any = true,
            (b"asc" | b"desc", ..) => self.is_descending = Some(word == b"desc"),
            (b"count", 1.., ..) => {
                let count = c.integer(n + 1)?;
                require(count > 0, "ERR COUNT must be > 0")?;
                (self.count, values) = (Some(count as usize), 1);
            }
            (b"storedist", ..) if is_search && may_store => self.stores_distance = true,
            (b"store" | b"storedist", 1.., ..) if !is_search && may_store => {
                (self.destination, self.stores_distance, values) =
                    (Some(n + 1), word != b"store", 1);
            }
            _ if !is_search => return Err(CommandError::Syntax),
            (b"bypolygon", 2.., None, None) => {
                values = self.polygon.insert(Polygon::parse(c, n + 1)?).arguments();
            }
            _ if self.polygon.is_some() => return Err(CommandError::Syntax),
            (b"frommember", 1.., None | Some(Center::Member(_)), _) => {
                (self.center, values) = (Some(Center::Member(c.args.at(n + 1))), 1);
            }
            (b"fromlonlat", 2.., None | Some(Center::Point(_)), _) => {
                (self.center, values) = (Some(Center::Point(parse_point(c, n + 1)?)), 2);
            }
            (b"byradius", 2.., _, None | Some((Shape::Circle { .. }, _))) => {
                (self.shape, values) = (Some(parse_circle(c, n + 1)?), 2);
            }
            (b"bybox", 3.., _, None | Some((Shape::Rectangle { .. }, _))) => {
                (self.shape, values) = (Some(parse_rectangle(c, n + 1)?), 3);
            }
            _ => return Err(CommandError::Syntax),
        }
        Ok(values)
    }

    fn parse_options(&mut self, c: &Context<'a>, mut n: usize) -> Done {
        while n < c.args.len() {
            n += 1 + self.parse_option(c, n)?;
        }
        let name = c.spec.name.to_uppercase();
        let problem = if self.destination.is_some() && self.columns.count() > 0 {
            let is_search = c.spec.name == "geosearchstore";
            let subject = if is_search { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("{subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if self.center.is_none() && self.polygon.is_none() {
            format!("exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}")
        } else if self.shape.is_none() && self.polygon.is_none() {
            format!("exactly one of BYRADIUS, BYBOX and BYPOLYGON can be specified for {name}")
        } else {
            return require(
                !self.takes_any || self.count.is_some(),
                "ERR the ANY argument requires COUNT argument",
            );
        };
        Err(CommandError::Other(format!("ERR {problem}")))
    }

    fn find<'s>(&self, set: Option<View<'s, SortedSet>>) -> Result<Vec<Match<'s>>, CommandError> {
        if let (Some(set), Some(polygon)) = (set, &self.polygon) {
            let center = polygon.centroid();
            let distance = |point| polygon.contains(point).then(|| center.distance(point));
            return self.collect(set, polygon.score_ranges(), distance);
        }
        let (Some(set), Some(center), Some((shape, unit))) = (set, self.center, self.shape) else {
            return Ok(Vec::new());
        };
        let center = match center {
            Center::Point(point) => point,
            Center::Member(member) => Point::from_score(set.score(member).ok_or_else(|| {
                CommandError::Other(format!(
                    "ERR member {} does not exist",
                    String::from_utf8_lossy(member)
                ))
            })?),
        };
        let distance = |point| Some(shape.distance_within(center, point)? / unit);
        self.collect(set, shape.score_ranges(center), distance)
    }

    /// Returns the sorted set members with scores in `ranges` that lie in the search area, as
    /// decided by `distance`. They are sorted and limited as the query requests.
    fn collect<'s>(
        &self,
        set: View<'s, SortedSet>,
        ranges: Vec<std::ops::Range<f64>>,
        distance: impl Fn(Point) -> Option<f64>,
    ) -> Result<Vec<Match<'s>>, CommandError> {
        let mut found = Vec::new();
        let limit = self.count.filter(|_| self.takes_any).unwrap_or(usize::MAX);
        for scores in ranges {
            let rank = |score| set.before(Edge::Score { score, behind: false });
            let ranks = rank(scores.start)..rank(scores.end);
            ask((found.len() + ranks.len()).min(limit) * ELEMENT_BYTES)?;

            set.walk(ranks, false, |member, score| {
                pace::lookup();
                if let Some(distance) = distance(Point::from_score(score)) {
                    found.push(Match { member, score, distance });
                }
                found.len() < limit
            });
        }
        found.truncate(limit);
        // COUNT without ANY asks for the nearest members.
        match self.is_descending.or((self.count.is_some() && !self.takes_any).then_some(false)) {
            Some(false) => pace::sort_by(&mut found, |a, b| a.distance.total_cmp(&b.distance)),
            Some(true) => pace::sort_by(&mut found, |a, b| b.distance.total_cmp(&a.distance)),
            None => {}
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
        Ok(found)
    }

    fn reply(&self, reply: &mut Reply, found: &[Match<'_>]) {
        reply.array(found.len());
        for Match { member, score, distance } in found {
            pace::lookup();
            if self.columns.count() > 0 {
                reply.array(1 + self.columns.count());
            }
            reply.bulk(member);
            if self.columns.distance {
                reply_distance(reply, *distance);
            }
            if self.columns.hash {
                reply.integer(*score as i64);
            }
            if self.columns.coordinates {
                reply_point(reply, Point::from_score(*score));
            }
        }
    }

    /// Parses the options from argument `options` on, and searches the key at argument `source`.
    fn run(mut self, c: &mut Context<'a>, source: usize, options: usize) -> Done {
        let (key, db) = (c.key(source), c.session.db);
        c.read::<SortedSet>(key)?;
        self.parse_options(c, options)?;
        let found = self.find(c.shard.store.peek(db, key, c.now))?;
        let Some(destination) = self.destination.map(|n| c.key(n)) else {
            return c.reply.guarded(|reply| self.reply(reply, &found));
        };
        c.ask_to_collect(found.len(), found.iter().map(|it| it.member.len()))?;

        let scored = |it: &Match<'_>| if self.stores_distance { it.distance } else { it.score };
        let members = pace::each(&found).map(|it| (scored(it), it.member)).collect();
        let (count, result) =
            (found.len(), c.build(|set: &mut Change<'_, SortedSet>| set.fill(members)));
        c.shard.store.replace(db, destination, result, c.now)?;
        if count > 0 {
            let event = if source == 2 { "geosearchstore" } else { "georadiusstore" };
            c.notify(destination, EventClass::SortedSet, event);
        }
        c.reply.count(count);
        Ok(())
    }
}

pub(crate) fn geosearch(c: &mut Context<'_>) -> Done {
    Query::default().run(c, 1, 2)
}

pub(crate) fn geosearchstore(c: &mut Context<'_>) -> Done {
    Query { destination: Some(1), ..Query::default() }.run(c, 2, 3)
}

pub(crate) fn georadius(c: &mut Context<'_>) -> Done {
    let center = Some(Center::Point(parse_point(c, 2)?));
    Query { center, shape: Some(parse_circle(c, 4)?), ..Query::default() }.run(c, 1, 6)
}

pub(crate) fn georadiusbymember(c: &mut Context<'_>) -> Done {
    let center = Some(Center::Member(c.args.at(2)));
    Query { center, shape: Some(parse_circle(c, 3)?), ..Query::default() }.run(c, 1, 5)
}
