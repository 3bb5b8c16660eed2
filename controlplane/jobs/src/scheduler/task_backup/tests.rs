//! Moves tasks between two schedulers, in pages of a few rows.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use documents::job_index::Jobs;

use super::*;
use crate::state::{Destination, Ending, FencingToken, Phase, State};
use crate::tasks::NewTask;
use crate::tasks::memory::MemberMemory;

const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

fn jobs() -> Jobs {
    let job = |name: &str, delivery: &str| {
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
             spec: {{command: {{argv: [a]}}, delivery: {delivery}}}\n"
        )
    };
    let text = job("mail", "atLeastOnce") + &job("pay", "atMostOnce");

    documents::load_text("a.yaml", &text, 0).unwrap().jobs
}

fn scheduler() -> Scheduler {
    Scheduler::new(State::default(), jobs(), 1, NOW)
}

fn enqueue(scheduler: &mut Scheduler, job: &str, id: &str) -> RunId {
    let body = Some(format!("body of {id}"));
    let task = NewTask { id: Some(id.into()), body, ..NewTask::default() };

    scheduler.enqueue_tasks(job, &[task], NOW).unwrap()[0]
}

fn launch(scheduler: &mut Scheduler, job: &str, run: RunId) {
    let state = &mut scheduler.model.state;
    let token = FencingToken(run.0);

    state.apply(Change::Task(TaskChange::Start(job.into(), run)));
    state.apply(Change::Launch { run, token, at: NOW, to: Destination::default() });
}

fn succeed(scheduler: &mut Scheduler, job: &str, run: RunId) {
    launch(scheduler, job, run);

    let ending = Ending::Succeeded;
    let state = &mut scheduler.model.state;
    state.apply(Change::End { run, ending, at: NOW, detail: String::new(), result: None });
    state.apply(Change::Forget(run));
}

fn pages(scheduler: &Scheduler) -> Vec<ExportedTasks> {
    let first = scheduler.export_tasks(&TaskCursor::Start, NOW);
    let next = |page: &ExportedTasks| Some(scheduler.export_tasks(page.next.as_ref()?, NOW));

    std::iter::successors(Some(first), next).collect()
}

/// Returns the number of tasks that were added.
fn restore(scheduler: &mut Scheduler, pages: &[ExportedTasks]) -> Result<u64, TaskRestoreError> {
    let last_run = pages.last().unwrap().last_run;
    scheduler.restore_tasks(TaskRestoreStep::Begin { backup: "b".into(), last_run }, NOW)?;

    let import = |(it, page): (&ExportedTasks, u64)| {
        let step = TaskRestoreStep::Import { backup: "b".into(), page, rows: it.rows.clone() };
        scheduler.restore_tasks(step, NOW).map(|restored| restored.tasks)
    };
    pages.iter().zip(0..).map(import).sum()
}

#[test]
fn tasks_ids_and_outcomes_return_unchanged() {
    let mut old = scheduler();
    for number in 0..60 {
        let job = ["mail", "pay"][number % 2];
        let run = enqueue(&mut old, job, &format!("order-{number}"));
        if number % 3 == 0 {
            succeed(&mut old, job, run);
        }
    }
    let pages = pages(&old);
    assert!(pages.len() > 10);
    assert_eq!(pages.iter().map(|page| page.tasks).sum::<u64>(), 40);

    let mut new = scheduler();
    assert_eq!(restore(&mut new, &pages), Ok(40));

    let rows = |it: &Scheduler| it.state().tasks().snapshot().collect::<Vec<_>>();
    assert_eq!(rows(&new), rows(&old));
    assert_eq!(enqueue(&mut new, "mail", "order-0"), RunId(1));
    assert_eq!(enqueue(&mut new, "mail", "further"), RunId(61));
}

#[test]
fn a_running_task_returns_as_its_delivery_allows() {
    let mut old = scheduler();
    let runs = ["mail", "pay"].map(|job| {
        let run = enqueue(&mut old, job, "a");
        launch(&mut old, job, run);
        run
    });

    let mut new = scheduler();
    restore(&mut new, &pages(&old)).unwrap();

    let phases = runs.map(|run| new.state().run_or_task(run).unwrap().phase);
    assert_eq!(phases, [Phase::Waiting(NOW), Phase::Ended(Ending::Unknown, NOW)]);
}

#[test]
fn a_repeated_restore_adds_only_the_missing_pages() {
    let mut old = scheduler();
    old.enqueue_tasks("mail", &vec![NewTask::default(); 50], NOW).unwrap();
    let pages = pages(&old);

    let mut new = scheduler();
    let first = restore(&mut new, &pages[..1]).unwrap();
    // More than there is room for outcomes, so that nothing else remembers the oldest.
    assert!((11..50).contains(&first));
    (1..=first).for_each(|run| succeed(&mut new, "mail", RunId(run)));

    let mut state = State::default();
    new.state().snapshot().for_each(|change| state.apply(change));
    let mut restarted = Scheduler::new(state, jobs(), 1, NOW);
    assert_eq!(restore(&mut restarted, &pages), Ok(50 - first));
    assert_eq!(restore(&mut restarted, &pages), Ok(0));
}

#[test]
fn a_restore_that_does_not_fit_a_member_continues_once_there_is_room() {
    let mut old = scheduler();
    old.enqueue_tasks("mail", &vec![NewTask::default(); 50], NOW).unwrap();
    let pages = pages(&old);

    let mut new = scheduler();
    let first = restore(&mut new, &pages[..1]).unwrap();

    let member = crate::state::WorkerId(2);
    let no_room = NoRoomToRestore::Member(member);
    new.memory_limits.set(member, Some(MemberMemory::default()));
    assert_eq!(restore(&mut new, &pages), Err(no_room.into()));

    let step = crate::RunRestoreStep::Unfinished { page: "[]".into() };
    assert_eq!(new.restore_runs(&step, NOW).unwrap_err().to_string(), no_room.to_string());

    new.memory_limits.set(member, None);
    assert_eq!(restore(&mut new, &pages), Ok(50 - first));
}

#[test]
fn only_reserved_numbers_are_free() {
    let mut old = scheduler();
    enqueue(&mut old, "mail", "a");
    enqueue(&mut old, "mail", "b");
    let pages = pages(&old);

    let mut used = scheduler();
    enqueue(&mut used, "pay", "c");
    assert_eq!(restore(&mut used, &pages), Err(TaskRestoreError::NumberInUse(RunId(1))));

    let mut reserved = scheduler();
    reserved.restore_tasks(TaskRestoreStep::Reserve { last_run: 2 }, NOW).unwrap();
    assert_eq!(enqueue(&mut reserved, "mail", "a"), RunId(3));
    assert_eq!(restore(&mut reserved, &pages), Ok(1), "the ID a has a task already");
}

#[test]
fn tasks_wait_for_the_document_of_their_job() {
    let mut old = scheduler();
    enqueue(&mut old, "mail", "a");

    let mut new = Scheduler::new(State::default(), Jobs::default(), 1, NOW);
    assert_eq!(restore(&mut new, &pages(&old)), Ok(1));
    assert!(new.state().is_absent("mail"));

    new.set_jobs(jobs(), 2, NOW);
    assert!(!new.state().is_absent("mail"));
    assert_eq!(new.state().tasks().usage().tasks, 1);
}

#[test]
fn a_damaged_page_is_refused_or_harmless() {
    let mut old = scheduler();
    let run = enqueue(&mut old, "mail", "a");
    launch(&mut old, "mail", run);
    let page = pages(&old).remove(0);
    let bytes = STANDARD.decode(&page.rows).unwrap();
    let restore_bytes = |bytes: &[u8]| {
        let mut new = scheduler();
        let result =
            restore(&mut new, &[ExportedTasks { rows: STANDARD.encode(bytes), ..page.clone() }]);
        new.advance(NOW);
        result
    };

    for at in 1..bytes.len() {
        assert_eq!(restore_bytes(&bytes[..at]), Err(DamagedTasks.into()), "cut at {at}");

        let mut changed = bytes.clone();
        changed[at..].iter_mut().take(12).for_each(|byte| *byte = 0xff);
        assert!(matches!(restore_bytes(&changed), Ok(1) | Err(TaskRestoreError::Damaged(_))));
    }
}
