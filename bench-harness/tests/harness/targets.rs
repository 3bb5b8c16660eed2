//! Unix sockets and key prefixes.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::sync::mpsc::channel;

use super::support::{LONG_TIMEOUT, row, run};

#[test]
fn a_unix_socket_gets_the_fill_and_the_load_with_prefixed_keys() {
    let path = std::env::temp_dir().join(format!("corelane-bench-{}.sock", std::process::id()));
    let (listener, (sender, keys)) = (UnixListener::bind(&path).unwrap(), channel());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (stream, sender) = (stream.unwrap(), sender.clone());
            std::thread::spawn(move || {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                for key in lines.filter(|line| line.starts_with("shop:")) {
                    sender.send(key).unwrap();
                    (&stream).write_all(b"+OK\r\n").unwrap();
                }
            });
        }
    });
    let load =
        ["--mix=set", "--keys=1", "--key-prefix=shop:", "--fill", "-n9", "-c2", LONG_TIMEOUT];
    let (_, document) =
        run(&[&["redis://cache.invalid", "--unix-socket", path.to_str().unwrap()], &load[..]]
            .concat());
    std::fs::remove_file(&path).unwrap();
    let set = row(&document, "by_command", "SET");
    assert_eq!((&set["requests"], &set["errors"]), (&9.into(), &0.into()));
    let keys: Vec<_> = keys.try_iter().collect();
    assert!(keys.len() > 9 && keys.iter().all(|key| key == "shop:000000000000"), "{keys:?}");
}
