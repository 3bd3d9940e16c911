//! The JSON commands that read one document.

use gyre_protocol::Reply;
use serde_json::Value;

use super::document::{self, Document, Printer, REPLY_TOO_LARGE};
use super::path::Path;
use super::read;
use crate::args::{index_to_rank, is_keyword, parse_i64};
use crate::error::{CommandError, CommandResult, text_error};
use crate::key_view::KeyView;
use crate::spec::CommandSpec;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    read("json.get", -2, get)
        .arguments("key [INDENT indent] [NEWLINE newline] [SPACE space] [path...]")
        .summary("Read the values at one or more paths, as JSON text"),
    read("json.type", -2, type_of)
        .arguments("key [path]")
        .summary("Report the type of each value at a path"),
    read("json.strlen", -2, |key, args| inspect(key, args, "string", |value| value.as_str().map(str::len).map(Reply::count)))
        .arguments("key [path]")
        .summary("Report how many bytes each string at a path has"),
    read("json.arrlen", -2, |key, args| inspect(key, args, "array", |value| value.as_array().map(Vec::len).map(Reply::count)))
        .arguments("key [path]")
        .summary("Report the length of each array at a path"),
    read("json.objlen", -2, |key, args| inspect(key, args, OBJECT, |value| Some(Reply::count(value.as_object()?.len()))))
        .arguments("key [path]")
        .summary("Count the members of each object at a path"),
    read("json.objkeys", -2, |key, args| inspect(key, args, OBJECT, |value| Some(Reply::Array(value.as_object()?.keys().map(Reply::text).collect()))))
        .arguments("key [path]")
        .summary("List the member names of each object at a path"),
    read("json.arrindex", -4, array_index)
        .arguments("key path value [range:(start:integer [stop:integer])]")
        .summary("Find the first occurrence of a value in each array at a path"),
    read("json.resp", -2, resp)
        .arguments("key [path]")
        .summary("Read the values at a path as nested RESP arrays"),
];

const OBJECT: &str = "object";
/// The limit on the memory of a structured reply.
const REPLY_BYTES_MAX: usize = 128 << 20;

pub(super) fn get(key: &mut KeyView, mut args: &[&[u8]]) -> CommandResult {
    let (mut printer, mut paths) = (Printer::default(), Vec::new());
    while let Some(arg) = args.split_off_first() {
        let options = [
            ("indent", &mut printer.indent),
            ("newline", &mut printer.newline),
            ("space", &mut printer.space),
        ];
        match options.into_iter().find(|(name, _)| is_keyword(arg, name)) {
            Some((_, option)) => *option = args.split_off_first().ok_or(CommandError::SYNTAX)?,
            None if is_keyword(arg, "noescape") => {}
            None => paths.push(Path::parse(arg)?),
        }
    }
    let Some(text) = document::text(key)? else { return Ok(Reply::Null) };
    let is_legacy = paths.iter().all(|path| path.is_legacy);
    if paths.len() <= 1
        && paths.iter().all(Path::is_root)
        && [printer.indent, printer.newline, printer.space] == [b""; 3]
    {
        return Ok(if is_legacy { Reply::bulk(text) } else { Reply::Bulk([b"[", text, b"]"].concat()) });
    }
    let document = Document::load_existing(key)?;
    let render = |printer: &mut Printer<'_>, path: &Path<'_>| {
        let values = path.select(&document)?;
        if is_legacy {
            printer.value(values.first().ok_or_else(|| path.not_found())?)
        } else {
            printer.array(values)
        }
    };
    match &paths[..] {
        [] => printer.value(&document.root),
        [path] => render(&mut printer, path),
        paths => printer.object(
            itertools::Itertools::unique_by(paths.iter().map(|path| (path.text, path)), |(text, _)| *text),
            render,
        ),
    }?;
    Ok(Reply::Bulk(printer.out))
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) if value.is_i64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => OBJECT,
    }
}

/// Applies `describe` to the values at the path in `args`. It returns `None` for a value that is not of the `expected` type.
fn inspect(
    key: &KeyView,
    args: &[&[u8]],
    expected: &str,
    describe: impl Fn(&Value) -> Option<Reply>,
) -> CommandResult {
    let path = Path::optional(args)?;
    if path.is_legacy && key.is_absent() {
        return Ok(Reply::Null);
    }
    let document = Document::load_existing(key)?;
    let (values, mut bytes) = (path.select(&document)?, 0);
    match values.first() {
        None if path.is_legacy && expected == OBJECT => Ok(Reply::Null),
        None if path.is_legacy => Err(path.not_found()),
        Some(value) if path.is_legacy => describe(value).ok_or_else(|| {
            text_error(format!(
                "WRONGTYPE wrong type of path value - expected {expected} but found {}",
                type_name(value)
            ))
        }),
        _ => {
            let replies = values.into_iter().map(|value| {
                let reply = describe(value).unwrap_or(Reply::Null);
                bytes += reply.memory_bytes();
                (bytes <= REPLY_BYTES_MAX).then_some(reply)
            });
            replies.collect::<Option<_>>().map(Reply::Array).ok_or(REPLY_TOO_LARGE)
        }
    }
}

fn type_of(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    // As for objects, a missing legacy path is no error.
    let reply = if key.is_absent() {
        Reply::Null
    } else {
        inspect(key, args, OBJECT, |value| Some(Reply::text(type_name(value))))?
    };
    Ok(Reply::ByProtocol(Box::new([reply.clone(), Reply::Array(vec![reply])])))
}

fn array_index(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [path, wanted, range @ ..] = args else { return Err(CommandError::SYNTAX) };
    let (start, stop) = match range {
        [] => (0, 0),
        [start] => (parse_i64(start)?, 0),
        [start, stop] => (parse_i64(start)?, parse_i64(stop)?),
        _ => return Err(CommandError::SYNTAX),
    };
    let wanted = document::parse(wanted)?;
    if key.is_absent() {
        return Err(Path::parse(path)?.not_found());
    }
    inspect(key, &[path], "array", |value| {
        let items = value.as_array()?;
        let rank = |index| index_to_rank(index, items.len()).unwrap_or(0);
        let mut ranks = rank(start).min(items.len().saturating_sub(1))..if stop == 0 {
            items.len()
        } else {
            rank(stop).min(items.len())
        };
        Some(ranks.find(|rank| items.get(*rank) == Some(&wanted)).map_or(Reply::Integer(-1), Reply::count))
    })
}

fn resp(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    if key.is_absent() { Ok(Reply::Null) } else { inspect(key, args, "", |value| Some(to_resp(value))) }
}

pub(super) fn to_resp(value: &Value) -> Reply {
    match value {
        Value::Null => Reply::Null,
        Value::Bool(flag) => Reply::simple(flag.to_string()),
        Value::Number(number) => {
            number.as_i64().map(Reply::Integer).or(number.as_f64().map(Reply::Double)).unwrap_or(Reply::Null)
        }
        Value::String(text) => Reply::text(text),
        Value::Array(items) => {
            Reply::Array([Reply::simple("[")].into_iter().chain(items.iter().map(to_resp)).collect())
        }
        Value::Object(members) => Reply::Array(
            [Reply::simple("{")]
                .into_iter()
                .chain(members.iter().flat_map(|(name, value)| [Reply::text(name), to_resp(value)]))
                .collect(),
        ),
    }
}

/// `JSON.DEBUG MEMORY key [path]`.
pub(super) fn memory(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let args = args.get(1..).unwrap_or_default();
    match (key.is_absent(), Path::optional(args)?.is_legacy) {
        (true, true) => Ok(Reply::Integer(0)),
        (true, false) => Ok(Reply::Array(Vec::new())),
        _ => inspect(key, args, "", |value| Some(Reply::count(value.to_string().len()))),
    }
}
