//! An upgraded connection delivers the data that it has accepted, however its sender has ended.

use driver::sim::Read;

use super::scene::{Scene, WINDOW};

const DATA: &[u8] = &[b'x'; 10 * WINDOW];

/// The sender and the receiver of each direction, in a tunnel of its own.
fn directions(scene: &mut Scene) -> [(usize, usize); 2] {
    let upload = scene.tunnel();
    let (client, server) = scene.tunnel();
    [upload, (server, client)]
}

#[test]
fn a_receiver_may_pause_after_the_sender_has_finished() {
    let mut scene = Scene::new();
    for (sender, receiver) in directions(&mut scene) {
        scene.write(sender, DATA);
        scene.0.net.borrow_mut().finish(sender);
        scene.pass(1_000);

        let (received, state) = scene.read(receiver);
        assert_eq!((received.len(), state), (DATA.len(), Read::Ended));
    }
}

#[test]
fn a_receiver_may_pause_after_the_sender_has_reset() {
    let mut scene = Scene::new();
    for (sender, receiver) in directions(&mut scene) {
        scene.write(sender, DATA);
        scene.0.net.borrow_mut().reset(sender, false);
        scene.pass(1_000);

        // The simulated kernel does not report its send queue, so the reset overtakes one window.
        let (received, _) = scene.read(receiver);
        assert!(received.len() >= DATA.len() - WINDOW, "only {} bytes", received.len());

        scene.pass(2);
        assert_eq!(scene.read(receiver).1, Read::Reset);
    }
}

/// Many programs read only once their write has returned.
#[test]
fn a_reset_unblocks_the_writes_of_the_other_side() {
    let mut scene = Scene::new();
    for (sender, receiver) in directions(&mut scene) {
        scene.write(sender, DATA);
        while scene.0.net.borrow_mut().write(receiver, DATA) > 0 {
            scene.settle();
        }

        scene.0.net.borrow_mut().reset(sender, false);
        scene.pass(15);
        scene.write(receiver, DATA);
    }
}

#[test]
fn a_sender_learns_that_its_data_was_discarded() {
    let mut scene = Scene::new();
    let directions = directions(&mut scene);
    for (sender, _) in directions {
        scene.write(sender, DATA);
    }

    scene.pass(3_700);
    for (sender, _) in directions {
        assert_eq!(scene.read(sender).1, Read::Reset);
    }
}

#[test]
fn a_half_closed_tunnel_ends_a_minute_after_its_data_is_delivered() {
    let mut scene = Scene::new();
    let (client, server) = scene.tunnel();
    scene.write(client, DATA);
    scene.0.net.borrow_mut().finish(client);
    scene.pass(200);
    assert_eq!(scene.read(server).0.len(), DATA.len());

    scene.pass(55);
    assert_eq!(scene.read(client).1, Read::Open);

    scene.pass(20);
    assert_eq!(scene.read(client).1, Read::Ended);
}
