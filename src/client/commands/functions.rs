//! `FCALL` and the `FUNCTION` subcommands.

use std::collections::HashSet;
use std::rc::Rc;

use gyre_cluster::rmw::Rmw;
use gyre_commands::args::{is_keyword, number, printable, too_many_arguments};
use gyre_commands::error::text_error;
use gyre_commands::rmw::put_command;
use gyre_commands::{CommandError, CommandResult, glob, value};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_scripting::{FunctionInfo, ScriptCode, shebang};

use crate::client::commands::scripting::{check_flush_mode, keys_and_arguments};
use crate::client::databases::FUNCTIONS_DB;
use crate::client::script_state::LoadedLibrary;
use crate::client::scripts::{self, LIBRARIES_KEY, ScriptRequest};
use crate::client::state::CommandContext;

/// `FCALL function numkeys key … arg …`, `FCALL_RO`.
pub async fn fcall(cx: &CommandContext, args: &OwnedArgs, is_read_only: bool) -> CommandResult {
    let split_args = keys_and_arguments(args).map_err(|error| match error {
        error if error == CommandError::NOT_AN_INTEGER => {
            CommandError::text("ERR Bad number of keys provided")
        }
        other => other,
    });
    let (keys, arguments) = split_args?;
    let libraries = scripts::libraries(cx).await?;
    let find_function = |library: &LoadedLibrary| {
        let has_requested_name =
            |function: &&FunctionInfo| function.name.as_bytes().eq_ignore_ascii_case(args.get(1));
        library
            .functions
            .iter()
            .find(has_requested_name)
            .map(|function| (library.source.clone(), function.clone()))
    };
    let found_function = libraries.all.iter().map(Rc::as_ref).find_map(find_function);
    let (library, FunctionInfo { name, flags, .. }) =
        found_function.ok_or(CommandError::text("ERR Function not found"))?;
    let has_no_writes_flag = flags.contains(shebang::ScriptFlags::NO_WRITES);
    if is_read_only && !has_no_writes_flag {
        return Err(CommandError::text("ERR Can not execute a script with write flag using *_ro command."));
    }
    Ok(scripts::run(cx, ScriptCode::Function { library, name }, keys, arguments, has_no_writes_flag).await)
}

/// `FUNCTION LOAD [REPLACE] code`: returns the name of the library.
pub async fn load(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let options: Vec<&[u8]> = args.from(2).take(args.len() - 3).collect();
    if let Some(unknown_option) = options.iter().find(|option| !is_keyword(option, "replace")) {
        return Err(text_error(format!("ERR Unknown option given: {}", printable(unknown_option))));
    }
    let code = args.get(args.len() - 1);
    let name =
        add_library(cx, &mut scripts::libraries(cx).await?.all.clone(), code, !options.is_empty()).await?;
    value::write_in_db(cx, FUNCTIONS_DB, LIBRARIES_KEY, b"hset", &[name.as_bytes(), code]).await?;
    Ok(Reply::text(name))
}

/// Loads the library `code`, and adds it to `libraries` unless it conflicts with them. Returns its name.
async fn add_library(
    cx: &CommandContext,
    libraries: &mut Vec<Rc<LoadedLibrary>>,
    code: &[u8],
    may_replace: bool,
) -> Result<String, CommandError> {
    let library =
        shebang::parse_library(code).map_err(|error| CommandError::Text(format!("ERR {error}").into()))?;

    if !may_replace && libraries.iter().any(|other| other.name == library.name) {
        return Err(text_error(format!("ERR Library '{}' already exists", library.name)));
    }
    let library = scripts::load_library(cx, library.name, code).await?;
    if library.functions.is_empty() {
        return Err(CommandError::text("ERR No functions registered"));
    }
    libraries.retain(|other| other.name != library.name);
    let other_libraries = libraries.iter();
    let other_bytes: usize = other_libraries.clone().map(|other| other.memory_bytes()).sum();
    if other_bytes + library.memory_bytes() > scripts::LIBRARIES_BYTES_MAX {
        return Err(CommandError::text(
            "OOM the function libraries are too large in total: delete one first",
        ));
    }
    let names: HashSet<String> =
        library.functions.iter().map(|function| function.name.to_ascii_lowercase()).collect();
    let mut existing_functions = other_libraries.flat_map(|other| &other.functions);
    if let Some(duplicate) = existing_functions.find(|other| names.contains(&other.name.to_ascii_lowercase()))
    {
        return Err(text_error(format!("ERR Function {} already exists", duplicate.name)));
    }
    let name = library.name.clone();
    libraries.push(Rc::new(library));
    Ok(name)
}

/// `FUNCTION DELETE library`.
pub async fn delete(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let deleted_count = value::write_in_db(cx, FUNCTIONS_DB, LIBRARIES_KEY, b"hdel", &[args.get(2)]).await?;
    match deleted_count {
        Reply::Integer(1) => Ok(Reply::Ok),
        _ => Err(CommandError::text("ERR Library not found")),
    }
}

/// `FUNCTION FLUSH [ASYNC|SYNC]`.
pub async fn flush(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    if args.len() > 3 {
        return Err(too_many_arguments(args.get(0), args.get(1)));
    }
    check_flush_mode(args, "ERR FUNCTION FLUSH only supports SYNC|ASYNC option")?;
    cx.rmw(FUNCTIONS_DB, LIBRARIES_KEY, &Rmw::Delete).await?;
    Ok(Reply::Ok)
}

/// `FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]`.
pub async fn list(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let (mut with_code, mut pattern) = (false, None);
    let mut options = args.from(2);
    while let Some(option) = options.next() {
        if !with_code && is_keyword(option, "WITHCODE") {
            with_code = true;
        } else if pattern.is_none() && is_keyword(option, "LIBRARYNAME") {
            pattern =
                Some(options.next().ok_or(CommandError::text("ERR library name argument was not given"))?);
        } else {
            return Err(text_error(format!("ERR Unknown argument {}", printable(option))));
        }
    }
    let matcher = pattern.map(glob::Matcher::new).transpose()?;
    let libraries = scripts::libraries(cx).await?;
    let is_listed = |library: &&LoadedLibrary| {
        matcher.as_ref().is_none_or(|matcher| matcher.matches(library.name.as_bytes()))
    };
    let library_replies = libraries
        .all
        .iter()
        .map(Rc::as_ref)
        .filter(is_listed)
        .map(|library| library_reply(library, with_code));
    Ok(Reply::Array(library_replies.collect()))
}

fn library_reply(library: &LoadedLibrary, with_code: bool) -> Reply {
    let functions = library.functions.iter().map(|function| {
        let flags = function.flags.names().map(Reply::simple).collect();
        Reply::map([
            ("name", Reply::text(function.name.as_str())),
            ("description", function.description.as_deref().map_or(Reply::Null, Reply::text)),
            ("flags", Reply::Set(flags)),
        ])
    });
    let fields = [
        ("library_name", Reply::text(library.name.as_str())),
        ("engine", Reply::text("LUA")),
        ("functions", Reply::Array(functions.collect())),
    ];
    let code = with_code.then(|| ("library_code", Reply::bulk(library.source.text())));
    Reply::map(fields.into_iter().chain(code))
}

/// `FUNCTION STATS`. The reply's `running_script` field describes the script or function that has been
/// running the longest, across all nodes.
pub async fn stats(cx: &CommandContext) -> CommandResult {
    let replies = ScriptRequest::LongestRunning.broadcast(cx).await;
    // A reply consists of a script's running time as a big-endian `u64`, followed by the script's name. The
    // reply that is greatest in byte order therefore belongs to the script that has been running the longest.
    let longest_running = replies.iter().filter_map(|reply| reply.split_first_chunk()).max();
    // The `command` field is left empty, because it would reveal keys and arguments that may belong to
    // another user.
    let running_script = longest_running.map_or(Reply::Null, |(elapsed_ms, name)| {
        Reply::map([
            ("name", Reply::bulk(name)),
            ("command", Reply::Array(Vec::new())),
            ("duration_ms", number(u64::from_be_bytes(*elapsed_ms))),
        ])
    });
    let libraries = scripts::libraries(cx).await?;
    let function_count = libraries.all.iter().map(|library| library.functions.len()).sum();
    let lua = Reply::map([
        ("libraries_count", Reply::count(libraries.all.len())),
        ("functions_count", Reply::count(function_count)),
    ]);
    Ok(Reply::map([("running_script", running_script), ("engines", Reply::map([("LUA", lua)]))]))
}

/// `FUNCTION DUMP`.
pub async fn dump(cx: &CommandContext) -> CommandResult {
    Ok(Reply::Bulk(gyre_rdb::dump_libraries(
        scripts::libraries(cx).await?.all.iter().map(|library| library.source.text()),
    )))
}

/// `FUNCTION RESTORE payload [FLUSH | APPEND | REPLACE]`: validates all libraries, and then stores them in one write.
pub async fn restore(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let is_policy = |name| is_keyword(args.get(3), name);
    if args.len() > 4 {
        return Err(too_many_arguments(args.get(0), args.get(1)));
    }
    if args.len() == 4 && !["flush", "append", "replace"].into_iter().any(is_policy) {
        return Err(CommandError::text(
            "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
        ));
    }
    let sources = gyre_rdb::restore_libraries(args.get(2), scripts::LIBRARIES_BYTES_MAX as u64)
        .map_err(|_| CommandError::text("ERR DUMP payload version or checksum are wrong"))?;
    let (libraries, commands) = (&mut scripts::libraries(cx).await?.all.clone(), &mut Vec::new());
    if is_policy("flush") {
        libraries
            .drain(..)
            .for_each(|library| put_command(commands, b"hdel", [library.name.as_bytes()].into_iter()));
    }
    for code in &sources {
        // Unlike in `FUNCTION LOAD`, Redis does not quote the name.
        if let Ok(library) = shebang::parse_library(code)
            && !is_policy("replace")
            && libraries.iter().any(|other| other.name == library.name)
        {
            return Err(text_error(format!("ERR Library {} already exists", library.name)));
        }
        let name = add_library(cx, libraries, code, is_policy("replace")).await?;
        put_command(commands, b"hset", [name.as_bytes(), code].into_iter());
    }
    cx.rmw(FUNCTIONS_DB, LIBRARIES_KEY, &Rmw::Collection { commands }).await.map(|_| Reply::Ok)
}
