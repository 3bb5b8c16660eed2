//! CMS.*: Count-Min sketches, with the replies of RedisBloom.

#![forbid(unsafe_code)]

use store::notify::EventClass;
use store::number;
use store::pace;
use store::sketch::Probes;
use store::sketch::count_min::{COUNT_OFFSET, Counters, Dimensions, MAX_DEPTH};
use store::{Change, CountMin, View};

use super::bloom::{max_bytes, parse_float};
use super::options::{is, require};
use crate::command::record_cost::RecordCost;
use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

const NO_KEY: CommandError = CommandError::Text("CMS: key does not exist");

fn open<'a>(view: Option<View<'a, CountMin>>) -> Result<Counters<'a>, CommandError> {
    view.and_then(|view| Counters::open(view.buffer())).ok_or(NO_KEY)
}

fn create(c: &mut Context<'_>, dimensions: Dimensions) -> Done {
    require(dimensions.depth <= MAX_DEPTH, "CMS: invalid depth")?;
    require(dimensions.bytes() <= max_bytes(c), "CMS: Insufficient memory to create the key")?;
    c.ask_to_grow(dimensions.bytes())?;

    let (key, writes) = (c.key(1), [(dimensions.bytes(), Vec::new()), (0, dimensions.encode())]);
    c.change(key, |sketch: &mut Change<'_, CountMin>| {
        require(sketch.buffer().is_empty(), "CMS: key already exists")
            .map(|()| sketch.write(&writes))
    })??;
    c.notify(key, EventClass::Module, c.spec.name);
    c.reply.ok();
    Ok(())
}

pub(crate) fn initbydim(c: &mut Context<'_>) -> Done {
    let positive = |n, error| {
        let value = number::integer(c.args.at(n)).and_then(|value| u32::try_from(value).ok());
        value.filter(|value| *value > 0).ok_or(CommandError::Text(error))
    };
    let (width, depth) = (positive(2, "CMS: invalid width")?, positive(3, "CMS: invalid depth")?);
    create(c, Dimensions { width, depth })
}

pub(crate) fn initbyprob(c: &mut Context<'_>) -> Done {
    let fraction = |n, error| {
        let value = parse_float(c.args.at(n)).filter(|value| *value > 0.0 && *value < 1.0);
        value.ok_or(CommandError::Text(error))
    };
    let error = fraction(2, "CMS: invalid overestimation value")?;
    let probability = fraction(3, "CMS: invalid prob value")?;
    create(c, Dimensions::for_error(error, probability))
}

pub(crate) fn incrby(c: &mut Context<'_>) -> Done {
    /// The offset, length and value of one counter in a record.
    const RECORDED_CELL_BYTES: usize = 9;

    require(
        c.args.len().is_multiple_of(2),
        "ERR wrong number of arguments for 'cms.incrby' command",
    )?;
    let (key, args, mut increments) = (c.key(1), *c.args, Vec::new());
    for text in args.from(3).step_by(2) {
        let increment =
            number::integer(text).ok_or(CommandError::Text("CMS: Cannot parse number"))?;
        require(increment >= 0, "CMS: Number cannot be negative")?;
        increments.push(u32::try_from(increment).unwrap_or(u32::MAX));
    }
    let cost = RecordCost::new(c, key);

    c.change_and_reply(key, |sketch: &mut Change<'_, CountMin>, reply| {
        let depth = Counters::open(sketch.buffer()).ok_or(NO_KEY)?.dimensions.depth as usize;
        cost.ask(increments.len(), increments.len() * depth * RECORDED_CELL_BYTES, reply)?;

        reply.array(increments.len());
        for (item, increment) in args.from(2).step_by(2).zip(increments) {
            let counters = Counters::open(sketch.buffer()).ok_or(NO_KEY)?;
            let (item, count) = (Probes::of(item), counters.count.saturating_add(increment.into()));
            match counters.estimate(item).saturating_add(increment) {
                u32::MAX => reply.error(b"CMS: INCRBY overflow"),
                estimate => reply.integer(estimate.into()),
            }
            let cells = counters.of(item).map(|(at, value)| (at, value.saturating_add(increment)));
            let halves = [(COUNT_OFFSET, count as u32), (COUNT_OFFSET + 4, (count >> 32) as u32)];
            let writes = cells.chain(halves).map(|(at, value)| (at, value.to_le_bytes()));
            sketch.write(&writes.collect::<Vec<_>>());
        }
        Ok::<_, CommandError>(())
    })??;
    c.notify(key, EventClass::Module, "cms.incrby");
    Ok(())
}

pub(crate) fn query(c: &mut Context<'_>) -> Done {
    let args = *c.args;
    let (found, reply) = c.read::<CountMin>(c.key(1))?;
    let counters = open(found)?;
    reply.array(args.len() - 2);
    args.from(2).for_each(|item| reply.integer(counters.estimate(Probes::of(item)).into()));
    Ok(())
}

pub(crate) fn info(c: &mut Context<'_>) -> Done {
    let (found, reply) = c.read::<CountMin>(c.key(1))?;
    let Counters { dimensions: Dimensions { width, depth }, count, .. } = open(found)?;
    reply.map(3);
    for (name, value) in [("width", width.into()), ("depth", depth.into()), ("count", count)] {
        reply.simple(name);
        reply.integer(i64::try_from(value).unwrap_or(i64::MAX));
    }
    Ok(())
}

/// The weighted sum of Count-Min sketches for CMS.MERGE, encoded as the total count followed by the
/// counters, like a stored sketch from [`COUNT_OFFSET`] on. `None` if a counter overflows.
fn weighted_sum(sources: &[(Counters<'_>, i64)], cells: usize) -> Option<Vec<u8>> {
    let sum = |value: &dyn Fn(&Counters<'_>) -> u64| {
        let mut terms =
            sources.iter().map(|(it, weight)| i128::from(value(it)) * i128::from(*weight));
        terms.try_fold(0, i128::checked_add)
    };
    let mut merged = u64::try_from(sum(&|source| source.count)?).ok()?.to_le_bytes().to_vec();
    for index in 0..cells {
        pace::item();
        pace::bytes(size_of::<u64>() * sources.len());
        let cell = sum(&|source| u32::from_le_bytes(source.cells[index]).into())?;
        merged.extend(u32::try_from(cell).ok()?.to_le_bytes());
    }
    Some(merged)
}

pub(crate) fn merge(c: &mut Context<'_>) -> Done {
    let invalid = || CommandError::Text("CMS: wrong number of keys");
    let keys = c.counted_keys(2, CommandError::Text("CMS: invalid numkeys"), invalid())?;
    let weights: Vec<i64> = match c.args.get(keys.end) {
        None => vec![1; keys.len()],
        Some(word) if is(word, "weights") && c.args.len() - keys.end - 1 == keys.len() => {
            let weights: Option<_> = c.args.from(keys.end + 1).map(number::integer).collect();
            weights.ok_or(CommandError::Text("CMS: invalid weight value"))?
        }
        Some(_) => return Err(CommandError::Text("CMS: wrong number of keys/weights")),
    };
    let key = c.key(1);
    let (dimensions, cells) =
        open(c.read::<CountMin>(key)?.0).map(|it| (it.dimensions, it.cells.len()))?;
    c.expect::<CountMin>(keys.clone())?;
    ask(cells * size_of::<u32>() * c.shard.copies_of_writes())?;

    let sources = c.views::<CountMin>(keys).into_iter().map(open).collect::<Result<Vec<_>, _>>()?;
    require(sources.iter().all(|it| it.dimensions == dimensions), "CMS: width/depth is not equal")?;
    let merged = weighted_sum(&sources.into_iter().zip(weights).collect::<Vec<_>>(), cells);
    let merged = merged.ok_or(CommandError::Text("CMS: MERGE overflow"))?;
    c.change(key, |sketch: &mut Change<'_, CountMin>| sketch.write(&[(COUNT_OFFSET, merged)]))?;
    c.notify(key, EventClass::Module, "cms.merge");
    c.reply.ok();
    Ok(())
}
