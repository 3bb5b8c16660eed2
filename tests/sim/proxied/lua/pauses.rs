//! Scripts whose commands wait behind a long command.

use shards::time::Nanos;

use super::*;
use crate::pauses::{self, SORT};

/// A node whose route has a Lua filter with these `fields`, and then responds with 200.
fn scene(shards: u16, fields: &str) -> pauses::Scene {
    let respond = "{type: DirectResponse, directResponse: {status: 200, body: ok}}";
    let rule = format!("{{filters: [{}, {respond}]}}", lua(fields));
    let served = activate(&mut EndpointRegistry::new(shards.into()), &route(&[&rule], ""), 1);

    pauses::Scene::serving(shards, publication(served))
}

fn request() -> String {
    "GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_owned()
}

#[test]
fn a_long_command_does_not_count_against_the_timeout() {
    let mut scene = scene(1, "timeout: 100ms, request: \"redis.call('incr', 'n')\"");

    // The second run finds an open link to the Redis server.
    for _ in 0..2 {
        let before = scene.now();
        let outcome = scene.run(&SORT.repeat(8), &[request()], Nanos(10_000_000));

        assert!(scene.now().since(before) > Nanos(100_000_000));
        assert_eq!(outcome.early, [""]);
        assert!(outcome.late[0].starts_with("HTTP/1.1 200"), "{:?}", outcome.late);
    }
}

#[test]
fn the_timeout_of_a_filter_that_fails_open_holds_during_a_long_command() {
    let mut scene = scene(1, "timeout: 100ms, failOpen: true, request: \"redis.call('get', 'n')\"");
    let outcome = scene.run(&SORT.repeat(8), &[request()], Nanos(10_000_000));

    assert!(outcome.early[0].starts_with("HTTP/1.1 200"), "{:?}", outcome.early);
}

#[test]
fn a_filter_sees_no_key_that_had_expired_before_its_request() {
    let script = "if redis.call('exists', '{b}session') == 0 then return req.respond(401) end";
    // The batch is full, so the long command runs before the filters' commands of its turn are sent.
    let commands = format!("SET {{b}}session 1 PX 1\r\n{SORT}{}", "GET b\r\n".repeat(200));

    for shards in [1, 4] {
        let mut scene = scene(shards, &format!("timeout: 1m, request: \"{script}\""));
        scene.run(SORT, &vec![request(); 4], Nanos(0)); // opens the links to the Redis server
        let outcome = scene.run(&commands, &vec![request(); 4], Nanos(2_000_000));

        for (early, late) in outcome.early.iter().zip(&outcome.late) {
            assert!(format!("{early}{late}").starts_with("HTTP/1.1 401"), "{early}{late}");
        }
    }
}

/// Where in a turn a long command runs.
#[derive(Clone, Copy, Debug)]
enum Place {
    Alone,
    FullBatch,
    EndOfInput,
    ScriptGroup,
}

#[test]
fn the_time_of_a_filters_command_lies_between_its_request_and_its_response() {
    const TTL_MS: u64 = 3_600_000;
    let script = format!(
        "local key = req.get('path') redis.call('set', key, 1, 'px', {TTL_MS}) \
         return req.respond(200, tostring(redis.call('pexpiretime', key)))"
    );
    let request_for = |path: &str| format!("GET /{path} HTTP/1.1\r\nHost: a\r\n\r\n");
    let requests: Vec<_> = (0..8).map(|n| request_for(&format!("visitor{n}"))).collect();

    for shards in [1, 4] {
        for pause in [Nanos(2_000_000), Nanos(50_000_000)] {
            for place in [Place::Alone, Place::FullBatch, Place::EndOfInput, Place::ScriptGroup] {
                let mut scene = scene(shards, &format!("timeout: 1m, request: \"{script}\""));
                scene.run(SORT, &requests, Nanos(0)); // opens the links to the Redis server

                let outcome = match place {
                    Place::Alone => scene.run(SORT, &requests, pause),
                    Place::FullBatch => {
                        scene.run(&format!("{SORT}{}", "GET b\r\n".repeat(200)), &requests, pause)
                    }
                    Place::EndOfInput => scene.run_last(SORT, &requests, pause),
                    Place::ScriptGroup => {
                        scene.crowd(12 * usize::from(shards), &request_for("crowd"));
                        scene.run(SORT, &requests, pause)
                    }
                };

                let allowed = outcome.span_us.start() / 1_000..=outcome.span_us.end() / 1_000;
                assert_eq!(outcome.late.len(), requests.len());
                for (early, late) in outcome.early.iter().zip(&outcome.late) {
                    let response = format!("{early}{late}");
                    let (_, body) = response.split_once("\r\n\r\n").expect("a response");
                    let time = body.trim().parse::<u64>().expect(&response) - TTL_MS;

                    assert!(
                        allowed.contains(&time),
                        "{place:?}, {shards} shards, {pause:?}: {time} is outside of {allowed:?}"
                    );
                }
            }
        }
    }
}
