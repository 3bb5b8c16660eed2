//! Resource limits, memory and names of the host. A sandbox may forbid their system calls, so each
//! falls back to `/proc`.
//!
//! `unsafe`: rustix takes these calls for infallible, and returns uninitialised memory if they fail.

#![allow(unsafe_code)]

pub mod descriptors;
pub mod disk_reserve;
pub mod memory;

use std::fs;
use std::mem::MaybeUninit;
use std::sync::RwLock;

pub use rustix::process::{Resource, Rlimit};

/// The limits of this process for `resource`. An unknown limit counts as none.
pub fn rlimit(resource: Resource) -> Rlimit {
    let mut limit = libc::rlimit64 { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the pointer is valid for a write of its type.
    if unsafe { libc::getrlimit64(resource as _, &raw mut limit) } != 0 {
        return rlimit_in_proc(resource);
    }
    let finite = |value| Some(value).filter(|value| *value != libc::RLIM64_INFINITY);
    Rlimit { current: finite(limit.rlim_cur), maximum: finite(limit.rlim_max) }
}

fn rlimit_in_proc(resource: Resource) -> Rlimit {
    const NAME_WIDTH: usize = 26;
    let table = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    // After the header, the rows are in the order of the resources' numbers.
    let row = table.lines().nth(1 + resource as usize).and_then(|row| row.get(NAME_WIDTH..));
    let mut values = row.unwrap_or_default().split_whitespace().map(|value| value.parse().ok());
    Rlimit { current: values.next().flatten(), maximum: values.next().flatten() }
}

/// The physical memory of the machine in bytes, or `u64::MAX` if it is unknown.
pub fn total_memory() -> u64 {
    let mut info = MaybeUninit::<libc::sysinfo>::zeroed();
    // SAFETY: the pointer is valid for a write of its type, for which zeros are a valid value.
    let (status, info) = unsafe { (libc::sysinfo(info.as_mut_ptr()), info.assume_init()) };
    match status {
        0 => info.totalram.saturating_mul(info.mem_unit.into()),
        _ => total_memory_in_proc().unwrap_or(u64::MAX),
    }
}

fn total_memory_in_proc() -> Option<u64> {
    let table = fs::read_to_string("/proc/meminfo").ok()?;
    let row = table.lines().find_map(|row| row.strip_prefix("MemTotal:"))?;
    Some(row.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// The number of further threads that the host's limits allow right now, up to `wanted`. Finds out
/// by starting them.
pub fn spare_threads(wanted: usize) -> usize {
    const STACK_BYTES: usize = 128 << 10;
    let gate = RwLock::new(());
    let closed = gate.write();
    std::thread::scope(|scope| {
        let builder = || std::thread::Builder::new().stack_size(STACK_BYTES);
        let start = |_| builder().spawn_scoped(scope, || drop(gate.read())).ok();
        let threads: Vec<_> = (0..wanted).map_while(start).collect();
        drop(closed);
        // Unlike the end of the scope, a join also waits for the thread's exit.
        threads.into_iter().filter_map(|thread| thread.join().ok()).count()
    })
}

/// The name of the host; empty if it is unknown.
pub fn hostname() -> String {
    uname_field(|names| &names.nodename, "hostname")
}

/// The release of the kernel, such as `6.1.0-18-amd64`; empty if it is unknown.
pub fn kernel_release() -> String {
    uname_field(|names| &names.release, "osrelease")
}

fn uname_field(field: fn(&libc::utsname) -> &[libc::c_char], sysctl: &str) -> String {
    let mut names = MaybeUninit::<libc::utsname>::zeroed();
    // SAFETY: the pointer is valid for a write of its type, for which zeros are a valid value.
    let (status, names) = unsafe { (libc::uname(names.as_mut_ptr()), names.assume_init()) };
    if status != 0 {
        return kernel_sysctl(sysctl);
    }
    let bytes = field(&names).iter().map(|byte| byte.to_ne_bytes()[0]);
    String::from_utf8_lossy(&Vec::from_iter(bytes.take_while(|byte| *byte != 0))).into()
}

fn kernel_sysctl(name: &str) -> String {
    fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default().trim_end().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fallbacks_agree_with_the_system_calls() {
        for resource in [Resource::Nofile, Resource::Memlock, Resource::Fsize] {
            assert_eq!(rlimit(resource), rustix::process::getrlimit(resource));
            assert_eq!(rlimit_in_proc(resource), rlimit(resource));
        }
        assert_eq!(hostname(), kernel_sysctl("hostname"));
        assert_eq!(kernel_release(), kernel_sysctl("osrelease"));
        // In a container, `/proc/meminfo` may show less.
        assert!((1 << 20..=total_memory()).contains(&total_memory_in_proc().unwrap()));
    }
}
