//! Describes the conditions of a result table: the builds, and the backends with their core.

use super::servers::CORELANE;
use super::{Benchmark, Installed, Method, Role};

/// Describes the build of the measured Corelane. One beside this program has the same Cargo profile.
/// Of another one only the path is known.
pub(crate) fn build_caption(installed: &Installed) -> String {
    let path = installed.path(CORELANE).unwrap_or_default();
    let is_beside = std::env::current_exe().is_ok_and(|own| own.parent() == path.parent());
    match env!("BUILD_PROFILE") {
        _ if !is_beside => format!("`{}`", path.display()),
        "release" => "`cargo build --release`".into(),
        "debug" => "`cargo build`".into(),
        "dist" => "the packages' profile `dist`".into(),
        profile => format!("`cargo build --profile {profile}`"),
    }
}

/// Names the backend of the proxies and its core, if the benchmark has one. The proxies run on core
/// 0.
pub(crate) fn backend_caption(
    benchmark: &Benchmark,
    installed: &Installed,
    backend_core: usize,
    load_core: usize,
) -> Option<String> {
    let program = match benchmark.role {
        Role::Cache => return None,
        _ if benchmark.method == Method::ConstantRates => {
            return Some("the load generator's thread".into());
        }
        role if role.has_null_backend() => "a null server".into(),
        _ => installed.find("nginx").map_or("nginx".into(), |found| found.label("nginx")),
    };
    let core = match backend_core {
        0 => "the proxy's core",
        core if core == load_core => "the load's core",
        _ => "its own core",
    };
    Some(format!("{program} on {core}"))
}

/// Returns a sentence for each peer whose build is slower than it could be, and one if the null server
/// has another backend than the proxies.
pub(crate) fn caveats(benchmark: &Benchmark, installed: &Installed) -> Vec<String> {
    let mut caveats = Vec::new();
    for (peer, found) in benchmark.peers(installed) {
        let (flag, feature) = match peer.program {
            "nginx" => ("-V", "--with-debug"),
            "redis-server" | "valkey-server" => ("--version", "malloc=libc"),
            _ => continue,
        };
        if found.has_feature(flag, feature) {
            caveats.push(format!("{} was built with `{feature}`.", peer.label));
        }
    }
    match (benchmark.has_http2_clients(), benchmark.role == Role::Http2Proxy) {
        (true, false) => caveats.push("The null server passes HTTP/2 on to nginx.".into()),
        (false, true) => caveats.push("The null server passes HTTP/1.1 on to nginx.".into()),
        _ => {}
    }
    caveats
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::BENCHMARKS;

    #[test]
    fn captions_name_the_build_and_the_backend() {
        let named = [CORELANE, "nginx"].map(|it| (it.to_owned(), format!("/opt/{it}").into()));
        let installed = Installed::new(named.into()).unwrap();
        assert_eq!(build_caption(&installed), "`/opt/corelane`");
        let backend = |name: &str, core| {
            let benchmark = BENCHMARKS.iter().find(|it| it.name == name).unwrap();
            backend_caption(benchmark, &installed, core, 3)
        };
        let http2 = BENCHMARKS.iter().find(|it| it.name == "http2-tls").unwrap();
        assert_eq!(caveats(http2, &installed), ["The null server passes HTTP/2 on to nginx."]);
        assert_eq!(backend("get", 0), None);
        assert_eq!(backend("proxy", 0).unwrap(), "a null server on the proxy's core");
        assert_eq!(backend("proxy", 1).unwrap(), "a null server on its own core");
        assert_eq!(backend("proxy-16k", 3).unwrap(), "nginx on the load's core");
    }
}
