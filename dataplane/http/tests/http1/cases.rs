//! Runs the HTTP/1 parser's test cases from the case files, and checks that every parse error has a
//! case.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::OnceLock;

use http_codec::ParseError;

use crate::corpus::{self, Case};
use crate::read::{Kind, Outcome, read};

const REQUESTS: [&str; 5] = ["lines.txt", "fields.txt", "framing.txt", "target.txt", "chunked.txt"];

/// Returns all cases with their message kinds.
pub(crate) fn all() -> &'static [(Kind, Case)] {
    static ALL: OnceLock<Vec<(Kind, Case)>> = OnceLock::new();
    ALL.get_or_init(load)
}

fn load() -> Vec<(Kind, Case)> {
    let dir = PathBuf::from("tests/http1/cases");
    let requests = REQUESTS.iter().flat_map(|file| corpus::load(&dir, file));
    let mut cases: Vec<_> = requests.map(|case| (Kind::Request, case)).collect();
    let responses = corpus::load(&dir, "responses.txt");
    cases.extend(responses.into_iter().map(|case| (Kind::to(&case.to), case)));
    cases
}

/// Describes how an outcome differs from the case's expectation, if it does.
fn error_message(case: &Case, outcome: &Outcome) -> Option<String> {
    let got = match outcome {
        Outcome::Read(_) => "ok".to_owned(),
        Outcome::More => "more".to_owned(),
        Outcome::Refused(rejection) => format!("{} {}", rejection.status(), rejection.name()),
    };
    if got != case.want {
        return Some(format!("{}: wants {}, got {got} ({})", case.name, case.want, case.rfc));
    }
    let Outcome::Read(seen) = outcome else { return None };
    case.sees.iter().find_map(|(key, value)| {
        let found = seen.iter().find(|(name, _)| name == key);
        let found = &found.unwrap_or_else(|| panic!("{}: no {key} is seen", case.name)).1;
        let (want, got) = (String::from_utf8_lossy(value), String::from_utf8_lossy(found));
        (found != value).then(|| format!("{}: {key} is {got:?}, not {want:?}", case.name))
    })
}

#[track_caller]
fn check_all(ends: impl Fn(usize) -> Vec<usize>) {
    let complaints: Vec<_> = all()
        .iter()
        .filter_map(|(kind, case)| {
            error_message(case, &read(*kind, &case.bytes, &ends(case.bytes.len())))
        })
        .collect();
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

#[test]
fn each_case_at_once() {
    check_all(|len| vec![len]);
}

#[test]
fn each_case_byte_by_byte() {
    check_all(|len| (0..=len).collect());
}

#[test]
#[ignore = "ci: slow"]
fn each_case_in_two_pieces_of_each_size_near_its_start() {
    for cut in 1..160 {
        check_all(|len| vec![cut.min(len), len]);
    }
}

#[test]
fn every_reason_has_a_case_and_names_are_unique() {
    let cases = all();
    let names: BTreeSet<_> = cases.iter().map(|(_, case)| case.name.as_str()).collect();
    assert_eq!(names.len(), cases.len(), "names are unique");
    let wanted: BTreeSet<_> = cases.iter().map(|(_, case)| case.want.as_str()).collect();
    for rejection in ParseError::ALL {
        let want = format!("{} {}", rejection.status(), rejection.name());
        assert!(wanted.contains(want.as_str()), "no case wants {want}");
    }
}

#[test]
fn parse_errors_have_unique_names_and_cite_an_rfc() {
    let names: BTreeSet<_> = ParseError::ALL.iter().map(|rejection| rejection.name()).collect();
    assert_eq!(names.len(), ParseError::ALL.len());
    for (nth, rejection) in ParseError::ALL.iter().enumerate() {
        assert_eq!(rejection.index(), nth);
        assert!(rejection.to_string().contains("RFC "), "{rejection} cites its rule");
        assert!(rejection.name().bytes().all(|byte| byte == b'_' || byte.is_ascii_lowercase()));
    }
}
