//! Cuts and reconnects a link over the simulated network, and checks the outcome of each request.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use driver::sim::{FaultRates, Net, Rng, SimDriver};
use driver::{Event, Wait};

use super::*;
use crate::relay::ACCEPTED;

const REQUESTS: usize = 300;
const MAX_STEPS: usize = 200_000;

/// A primary whose commands are lines. It replies to a number with that number.
#[derive(Default)]
struct Primary {
    input: Vec<u8>,
    output: Vec<u8>,
    is_logged_in: bool,
    is_drained: bool,
}

impl Primary {
    fn serve(&mut self, executed: &mut BTreeSet<usize>, rng: &mut Rng) {
        while let Some(end) = self.input.iter().position(|byte| *byte == b'\n') {
            let line = String::from_utf8(self.input.drain(..=end).collect()).unwrap();
            match line.trim_end() {
                _ if self.is_drained => {}
                _ if line.starts_with(' ') => self.output.push(ACCEPTED),
                "login" if rng.chance(20) => self.output.extend(b"-WRONGPASS\r\n"),
                "login" => {
                    self.is_logged_in = true;
                    self.output.extend(b"+OK\r\n");
                }
                "multi" if rng.chance(2) => {
                    self.is_drained = true;
                    self.output.extend(LINK_DRAINED);
                }
                "multi" => self.output.extend(b"+OK\r\n"),
                number => {
                    assert!(self.is_logged_in, "request {number} runs before the login");
                    assert!(executed.insert(number.parse().unwrap()), "{number} runs twice");
                    self.output.extend(format!(":{number}\r\n").bytes());
                }
            }
        }
    }
}

/// A client that repeats each request that its link reports as not executed.
struct World {
    net: Rc<RefCell<Net>>,
    driver: SimDriver,
    rng: Rng,
    waiting: VecDeque<usize>,
    executed: BTreeSet<usize>,
    replied: BTreeSet<usize>,
    in_doubt: BTreeSet<usize>,
}

impl World {
    fn is_done(&self) -> bool {
        self.replied.len() + self.in_doubt.len() == REQUESTS
    }

    /// Uses one connection until it fails, or all requests have an outcome.
    fn connect(&mut self) {
        let key = self.driver.connect(([127, 0, 0, 1], 7900).into()).unwrap();
        let (wire, _) = self.net.borrow_mut().next_connect().unwrap();
        self.net.borrow_mut().answer_connect(wire, self.rng.chance(90));
        let mut link = PrimaryLink::new(Login { commands: b"login\n".to_vec(), replies: 1 }, false);
        let mut primary = Primary::default();
        let has_ended = (0..MAX_STEPS).any(|_| {
            if self.rng.chance(30)
                && let Some(number) = self.waiting.pop_front()
            {
                link.send(format!("multi\n{number}\n").as_bytes(), 2, number);
            }
            self.step_primary(&mut primary, wire);
            self.step_link(&mut link, key).is_err() || self.is_done()
        });
        assert!(has_ended, "the link hangs");
        self.driver.close(key);
        // Requests that are still on the wire may arrive after the client has given up.
        (0..100).for_each(|_| self.step_primary(&mut primary, wire));
        for (number, may_have_run) in link.into_pending() {
            match may_have_run {
                true => assert!(self.in_doubt.insert(number)),
                false => self.waiting.push_back(number),
            }
        }
    }

    fn step_primary(&mut self, primary: &mut Primary, wire: usize) {
        let mut net = self.net.borrow_mut();
        for (number, direction) in net.moving().collect::<Vec<_>>() {
            net.deliver(number, direction, self.rng.between(1, 20));
        }
        net.read(wire, usize::MAX, &mut primary.input);
        primary.serve(&mut self.executed, &mut self.rng);
        let written = net.write(wire, &primary.output);
        primary.output.drain(..written);
        if self.rng.below(200) == 0 {
            net.reset(wire, self.rng.chance(50));
        }
    }

    fn step_link(&mut self, link: &mut PrimaryLink<usize>, key: ConnKey) -> Result<(), LinkError> {
        let mut events = Vec::new();
        self.driver.turn(Wait::Poll, &mut events).unwrap();
        for event in events.into_iter().filter(|event| event.conn() == Some(key)) {
            match event {
                Event::Connected(_) => link.connected(ClientKind::Redis),
                Event::Sent(_, payload) => link.sent(payload),
                Event::Received(_, buffer) => link.receive(self.driver.bytes(buffer), |it| {
                    let Received::Reply(number, reply) = it else { panic!("a push") };
                    assert_eq!(reply, format!(":{number}\r\n").as_bytes());
                    assert!(self.replied.insert(number));
                })?,
                _ => return Err(LinkError::Broken),
            }
        }
        link.flush(&mut self.driver, key);
        Ok(())
    }
}

#[test]
#[ignore = "ci: slow"]
fn no_request_runs_twice_or_gets_the_reply_of_another() {
    let (mut replied, mut in_doubt) = (0, 0);
    for seed in 0..50 {
        let mut rng = Rng::new(seed);
        let rates = FaultRates {
            window: rng.between(16, 200),
            buffers: 2,
            cut_reads: 50,
            cut_sends: 50,
            late_reads: 0,
            sends_at_once: rng.chance(50),
        };
        let net = Net::new(1, rates, seed);
        let (driver, waiting) = (SimDriver::new(net.clone(), 0), (0..REQUESTS).collect());
        let (executed, replies, doubts) = Default::default();
        let mut world =
            World { net, driver, rng, waiting, executed, replied: replies, in_doubt: doubts };
        while !world.is_done() {
            world.connect();
        }
        assert!(world.replied.is_subset(&world.executed), "seed {seed}");
        (replied, in_doubt) = (replied + world.replied.len(), in_doubt + world.in_doubt.len());
    }
    assert!(replied > 0 && in_doubt > 0, "{replied} replies, {in_doubt} requests in doubt");
}

#[test]
fn only_a_drained_link_leaves_no_request_in_doubt() {
    let outcomes = |input: &[u8]| {
        let (mut link, mut replies) = (PrimaryLink::new(Login::default(), false), 0);
        link.receive(&[ACCEPTED], |_| {}).unwrap();
        [1, 3, 1].into_iter().for_each(|replies| _ = link.send(b"", replies, ()));
        link.pending.unsent = 0;
        let _ = input.chunks(3).try_for_each(|bytes| link.receive(bytes, |_| replies += 1));
        (replies, link.into_pending().map(|((), may_have_run)| may_have_run).collect::<Vec<_>>())
    };
    let begun = &b":1\r\n+OK\r\n+QUEUED\r\n"[..];
    assert_eq!(outcomes(begun), (1, vec![true; 2]));
    assert_eq!(outcomes(&[begun, LINK_DRAINED].concat()), (1, vec![false; 2]));
    assert_eq!(outcomes(&[begun, b"-DRAINED\r\n"].concat()), (2, vec![true]));
}
