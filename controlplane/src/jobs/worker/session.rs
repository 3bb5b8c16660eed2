//! A worker's talk with whoever schedules.
//!
//! It begins with all that runs here, while no order is on its way. From then on it hears orders, and
//! says what has ended until that is committed.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::WorkerState;
use crate::jobs::job_state::{JobState, Lead, Line, REST, TalkError};
use crate::jobs::protocol::{Channel, Contact, Fetch, NUMBER_IN_USE, Orders};

/// How often a worker is heard when nothing happens.
const INTERVAL: Duration = Duration::from_secs(1);
/// Ends of tries in one message.
const MOST: usize = 5_000;
/// How long the last message may take when the node ends.
const LAST: Duration = Duration::from_secs(3);

/// Talks for as long as the node runs.
pub(super) async fn talk(state: &WorkerState, shared: &Arc<JobState>, news: &Notify) {
    loop {
        if let Some(lead) = shared.lead()
            && let Err(why) = session(state, shared, &lead, news).await
        {
            tracing::debug!("a new talk about jobs begins: {why:?}");
            if why == TalkError::Removed {
                state.abandon_all();
                sleep(INTERVAL).await;
            } else if why == TalkError::Failed(NUMBER_IN_USE.into()) {
                sleep(INTERVAL / 2).await;
            }
        }
        sleep(REST).await;
    }
}

/// Talks with one scheduler until it is none any more.
async fn session(
    state: &WorkerState,
    shared: &Arc<JobState>,
    lead: &Lead,
    news: &Notify,
) -> Result<(), TalkError> {
    let (mut orders, mut reports) = (shared.line(lead)?, shared.line(lead)?);
    let channel = say(state, shared, &mut reports, None).await?;
    tokio::select! {
        ended = receive_orders(state, shared, &mut orders, channel) => ended,
        ended = keep_saying(state, shared, &mut reports, channel, news) => ended,
        () = until_another_leads(shared, lead) => Ok(()),
    }
}

async fn until_another_leads(shared: &JobState, lead: &Lead) {
    // None is known for a moment in each election, and orders of the old one may still come.
    while shared.lead().is_none_or(|now| now == *lead) {
        sleep(2 * REST).await;
    }
}

/// Takes orders. They count from the beginning of the channel, which may outlive a connection.
async fn receive_orders(
    state: &WorkerState,
    shared: &JobState,
    line: &mut Line,
    channel: Channel,
) -> Result<(), TalkError> {
    let (before, count) = state.taken.get();
    let mut taken = if before == channel { count } else { 0 };
    loop {
        let Orders(orders) = line.fetch(shared.worker(), Fetch { channel, taken }).await?;
        taken += orders.len() as u64;
        state.taken.set((channel, taken));
        orders.into_iter().for_each(|order| state.take(order));
    }
}

async fn keep_saying(
    state: &WorkerState,
    shared: &JobState,
    line: &mut Line,
    channel: Channel,
    news: &Notify,
) -> Result<(), TalkError> {
    loop {
        if state.ended.borrow().is_empty() {
            let _ = timeout(INTERVAL, news.notified()).await;
        }
        say(state, shared, line, Some(channel)).await?;
    }
}

/// Says what is offered and what has ended, and forgets the latter once that is committed.
async fn say(
    state: &WorkerState,
    shared: &JobState,
    line: &mut Line,
    channel: Option<Channel>,
) -> Result<Channel, TalkError> {
    let reports: Vec<_> = state.ended.borrow().iter().take(MOST).cloned().collect();
    let mut tries = Vec::new();
    let mut kept = Vec::new();
    if channel.is_none() {
        tries.extend(state.tries.borrow().keys().copied());
        tries.extend(state.ended.borrow().iter().map(|report| report.token));
        kept.extend(state.outputs.borrow().iter().map(|(run, _)| *run));
        kept.dedup(); // they are in order
    }
    let (session, offer) = (state.session, shared.options.offer.clone());
    let (is_ending, count) = (shared.is_ending(), reports.len());
    let (timeout, sent) = (Some(shared.options.worker_timeout), Instant::now());
    let contact = Contact { session, channel, offer, is_ending, tries, kept, reports, timeout };
    let channel = line.contact(shared.worker(), contact).await?;
    state.acknowledged.set(sent);
    state.ended.borrow_mut().drain(..count);
    Ok(channel)
}

/// The node ends: what it has ended may go on elsewhere.
pub(super) async fn say_last(state: &WorkerState, shared: &Arc<JobState>) {
    let say = async {
        while !state.ended.borrow().is_empty() {
            if let Some(lead) = shared.lead()
                && let Ok(mut line) = shared.line(&lead)
                && say(state, shared, &mut line, None).await.is_ok()
            {
                continue;
            }
            sleep(REST).await;
        }
    };
    let _ = timeout(LAST, say).await;
}
