//! Requests with placeholders: `{{seq}}`, `{{uuid}}`, `{{random:MIN:MAX}}` and the columns of a CSV
//! file.
//!
//! A request is compiled into constant bytes and placeholders before the run. The values of a column
//! are checked and escaped then too, so sending only copies bytes and formats numbers.

mod csv;
mod escape;
mod render;
mod syntax;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::clients::http::{Request, encode_non_ascii};
use crate::options::{LoadOptions, decode};
use crate::target::Target;
use csv::{CsvError, Table};
use escape::{BodyFormat, Column, JsonPosition, Place};
use render::Part;
use syntax::{Piece, Placeholder};

pub(crate) use render::{Cursor, Draw, Renderer, Template};
pub(crate) use syntax::{check_origin, mask};

/// Maximum number of column names in an error message.
const MAX_LISTED_COLUMNS: usize = 30;

/// The prefix of a column whose values are inserted without escaping.
const RAW_PREFIX: &str = "raw:";

/// Why the requests of `--template` cannot be built.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TemplateError {
    #[error("--data: only with --template; --body sets the body of a request")]
    DataWithoutTemplate,
    #[error("--data {0}: {1}")]
    Read(PathBuf, io::Error),
    #[error("--data {0}: {1}")]
    Csv(PathBuf, CsvError),
    #[error("--template: expected }}}} after {0:?}")]
    Unclosed(String),
    #[error(
        "--template: unknown name {{{{{name}}}}}; expected seq, uuid, random:MIN:MAX or {columns}"
    )]
    UnknownName { name: String, columns: String },
    #[error(
        "--template: {{{{{0}}}}}: expected random:MIN:MAX with whole numbers, and MIN at most MAX"
    )]
    InvalidRange(String),
    #[error("--template: {{{{{0}}}}} is built in and also a column of --data; rename the column")]
    ShadowedColumn(String),
    #[error("--template: --data has several columns called {0:?}")]
    DuplicateColumn(String),
    #[error("--template: {placeholder} is in {place}, which cannot have placeholders")]
    Misplaced { placeholder: String, place: &'static str },
    #[error("--template: the value of the header {0} has a control character")]
    ControlCharacter(String),
    #[error(
        "--template: the body is UTF-16 without a byte order mark, or invalid; save it as UTF-8"
    )]
    UnreadableUtf16,
    #[error(
        "--template: a body with placeholders is sent as UTF-8, but its Content-Type says UTF-16"
    )]
    Utf16Charset,
    #[error("--template: the body is UTF-32; save it as UTF-8")]
    Utf32,
    #[error("{0}")]
    InvalidRequest(String),
}

/// Compiles the requests of one load.
pub(crate) struct Templates {
    data: Option<(PathBuf, Table)>,
    /// The escaped values of each column for each place, which all requests share.
    columns: RefCell<HashMap<(usize, Place), Arc<Column>>>,
    /// During a replay, the names of the `-H` headers. All other text is from the log, and is data.
    replay_headers: Option<Vec<String>>,
    is_grpc: bool,
}

impl Templates {
    /// Reads the file of `--data`. Returns `None` without `--template`.
    pub(crate) fn new(
        options: &LoadOptions,
        target: &Target,
    ) -> Result<Option<Self>, TemplateError> {
        if !options.template {
            return options
                .data
                .as_ref()
                .map_or(Ok(None), |_| Err(TemplateError::DataWithoutTemplate));
        }
        if options.replay.is_some() {
            syntax::reject_placeholders(&target.path, "the URL of a replay")?;
        }
        let read = |path: &PathBuf| {
            let bytes =
                options.files.read(path).map_err(|it| TemplateError::Read(path.clone(), it))?;
            let table = Table::parse(&bytes).map_err(|it| TemplateError::Csv(path.clone(), it))?;
            Ok::<_, TemplateError>((path.clone(), table))
        };
        let name = |line: &String| line.split(':').next().unwrap_or_default().to_owned();
        Ok(Some(Self {
            data: options.data.as_ref().map(read).transpose()?,
            columns: RefCell::default(),
            replay_headers: options
                .replay
                .as_ref()
                .map(|_| options.header.iter().map(name).collect()),
            is_grpc: options.grpc,
        }))
    }

    /// Compiles a request. Returns `None` if it has no placeholders.
    pub(crate) fn compile(
        &self,
        authority: &str,
        request: &Request,
    ) -> Result<Option<Template>, TemplateError> {
        let (mut head, mut body) = (Parts::default(), Parts::default());
        head.text(format!("{} ", request.method).as_bytes());
        self.compile_path(&request.path, &mut head)?;
        head.text(b" HTTP/1.1\r\n");
        self.compile_body(request, &mut body)?;
        let masked = Request { path: mask(&request.path), ..request.clone() };
        masked.validate().map_err(TemplateError::InvalidRequest)?;
        let headers = request.encode_headers(authority).map_err(TemplateError::InvalidRequest)?;
        for line in headers.split_inclusive("\r\n") {
            match line.split_once(':') {
                Some((name, _)) if name.eq_ignore_ascii_case("content-length") && body.varies() => {
                    head.text(format!("{name}: ").as_bytes());
                    head.0.push(Part::BodyLength);
                    head.text(b"\r\n");
                }
                Some((name, _)) if self.expands_header(name) => {
                    self.compile_header(name, line, &mut head)?;
                }
                _ => head.text(line.as_bytes()),
            }
        }
        Ok((head.varies() || body.varies()).then(|| Template::new(head.0, body.0)))
    }

    fn expands_header(&self, name: &str) -> bool {
        let names = self.replay_headers.as_ref();
        names.is_none_or(|names| names.iter().any(|typed| typed.eq_ignore_ascii_case(name)))
    }

    fn compile_path(&self, path: &str, parts: &mut Parts) -> Result<(), TemplateError> {
        let pieces = match self.replay_headers {
            Some(_) => vec![Piece::Text(path.as_bytes())],
            None => syntax::split(path.as_bytes())?,
        };
        let mut place = Place::PathStart;

        for piece in pieces {
            match piece {
                Piece::Text(text) => {
                    if text.contains(&b'?') {
                        place = Place::Query;
                    } else if place == Place::PathStart && text != b"/" {
                        place = Place::Path;
                    }
                    parts.text(encode_non_ascii(&String::from_utf8_lossy(text)).as_bytes());
                }
                Piece::Name(name) => {
                    parts.0.push(self.resolve(&name, place)?);
                    if place == Place::PathStart {
                        place = Place::Path;
                    }
                }
            }
        }
        Ok(())
    }

    fn compile_header(
        &self,
        name: &str,
        line: &str,
        parts: &mut Parts,
    ) -> Result<(), TemplateError> {
        if line.trim_end_matches("\r\n").contains(|c: char| c.is_control() && c != '\t') {
            return Err(TemplateError::ControlCharacter(name.into()));
        }
        for piece in syntax::split(line.as_bytes())? {
            match piece {
                Piece::Text(text) => parts.text(text),
                Piece::Name(name) => parts.0.push(self.resolve(&name, Place::Header)?),
            }
        }
        Ok(())
    }

    fn compile_body(&self, request: &Request, parts: &mut Parts) -> Result<(), TemplateError> {
        let is_text = self.replay_headers.is_none() && !self.is_grpc;
        let body = if is_text { utf8_body(request)? } else { Cow::Borrowed(&request.body[..]) };

        let pieces = match syntax::split(&body) {
            _ if self.replay_headers.is_some() => vec![Piece::Text(&request.body)],
            // A serialized message is binary, and may contain braces by chance.
            Err(_) if self.is_grpc => vec![Piece::Text(&request.body)],
            pieces => pieces?,
        };
        let mut json = JsonPosition::default();
        for piece in pieces {
            let name = match piece {
                Piece::Text(text) => {
                    json.advance(text);
                    parts.text(text);
                    continue;
                }
                Piece::Name(name) => name,
            };
            let misplaced =
                |place| TemplateError::Misplaced { placeholder: format!("{{{{{name}}}}}"), place };
            let place = match (BodyFormat::of(&request.headers)?, json) {
                _ if self.is_grpc => return Err(misplaced("a gRPC message")),
                (BodyFormat::Json, JsonPosition::Escape(_)) => {
                    return Err(misplaced("a JSON escape"));
                }
                (BodyFormat::Json, JsonPosition::String) => Place::JsonString,
                (BodyFormat::Json, JsonPosition::Value) => Place::JsonValue,
                (BodyFormat::Form, _) => Place::Query,
                (BodyFormat::Other, _) => Place::Verbatim,
            };
            match self.resolve(&name, place)? {
                Part::Uuid if place == Place::JsonValue => {
                    parts.text(b"\"");
                    parts.0.push(Part::Uuid);
                    parts.text(b"\"");
                }
                part => parts.0.push(part),
            }
        }
        Ok(())
    }

    /// Finds the source of the values that `name` stands for.
    fn resolve(&self, name: &str, place: Place) -> Result<Part, TemplateError> {
        let names = self.data.as_ref().map_or(&[][..], |(_, table)| table.names());
        let (name, place) = match name.strip_prefix(RAW_PREFIX) {
            Some(column) if !names.iter().any(|it| it == name) => {
                (column.trim_start(), place.raw())
            }
            _ => (name, place),
        };

        let mut matches =
            (0..names.len()).filter(|index| !name.is_empty() && names[*index] == name);
        let column = matches.next().zip(self.data.as_ref());
        match (Placeholder::parse(name)?, column) {
            (Some(_), Some(_)) => Err(TemplateError::ShadowedColumn(name.into())),
            (Some(Placeholder::Seq), None) => Ok(Part::Seq),
            (Some(Placeholder::Uuid), None) => Ok(Part::Uuid),
            (Some(Placeholder::Random(range)), None) => Ok(Part::Random(range)),
            (None, Some(_)) if matches.next().is_some() => {
                Err(TemplateError::DuplicateColumn(name.into()))
            }
            (None, Some((index, (path, table)))) => {
                let mut columns = self.columns.borrow_mut();
                if let Some(column) = columns.get(&(index, place)) {
                    return Ok(Part::Column(column.clone()));
                }
                let column = Column::new(table, index, place)
                    .map_err(|it| TemplateError::Csv(path.clone(), it))?;
                Ok(Part::Column(columns.entry((index, place)).or_insert(Arc::new(column)).clone()))
            }
            (None, None) => Err(TemplateError::UnknownName {
                name: name.replace(char::is_control, "?"),
                columns: match &names[..names.len().min(MAX_LISTED_COLUMNS)] {
                    [] => "a column of --data FILE".into(),
                    names => format!("a column in the first row of --data: {names:?}"),
                },
            }),
        }
    }
}

/// Returns the body of a request. A template loses its byte order mark, and is converted from UTF-16
/// to UTF-8. Windows PowerShell writes such files.
fn utf8_body(request: &Request) -> Result<Cow<'_, [u8]>, TemplateError> {
    let body = &request.body[..];
    let contains = |part: &[u8]| body.windows(part.len()).any(|window| window == part);

    match body {
        [0xef, 0xbb, 0xbf, text @ ..] if contains(b"{{") => return Ok(Cow::Borrowed(text)),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] if contains(b"{\0\0\0{") => {
            return Err(TemplateError::Utf32);
        }
        _ => {}
    }

    let has_mark = matches!(body, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    // In both byte orders, a zero byte separates the braces. Binary data can have those bytes, too.
    let has_braces = contains(b"{\0{");
    if !has_braces || !(has_mark || is_utf16_text(body)) {
        return Ok(Cow::Borrowed(body));
    }

    let declares_utf16 = |line: &String| {
        let line = line.to_ascii_lowercase();
        line.starts_with("content-type:") && line.contains("utf-16")
    };
    if request.headers.iter().any(declares_utf16) {
        return Err(TemplateError::Utf16Charset);
    }

    let text = decode(body).filter(|text| has_mark && text.contains("{{"));
    text.map(|text| Cow::Owned(text.into_bytes())).ok_or(TemplateError::UnreadableUtf16)
}

/// Whether `bytes` are printable UTF-16 text in either byte order.
fn is_utf16_text(bytes: &[u8]) -> bool {
    let (pairs, _) = bytes.as_chunks::<2>();
    let is_printable = |character: char| !character.is_control() || character.is_whitespace();

    [u16::from_le_bytes, u16::from_be_bytes].into_iter().any(|to_unit| {
        let units = pairs.iter().copied().map(to_unit);
        char::decode_utf16(units).all(|decoded| decoded.is_ok_and(is_printable))
    })
}

/// The parts of a head or a body that is being compiled.
#[derive(Default)]
struct Parts(Vec<Part>);

impl Parts {
    fn text(&mut self, text: &[u8]) {
        match self.0.last_mut() {
            Some(Part::Text(previous)) => previous.extend_from_slice(text),
            _ => self.0.push(Part::Text(text.into())),
        }
    }

    fn varies(&self) -> bool {
        self.0.iter().any(|part| !matches!(part, Part::Text(_)))
    }
}
