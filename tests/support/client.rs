//! A small blocking Redis client with raw access to the connection. Supports RESP2, and enough RESP3 for
//! invalidation messages.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

/// How long a client waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(40);

/// A reply from the server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    Simple(String),
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    Null,
    Array(Vec<Reply>),
    /// A RESP3 out-of-band push message.
    Push(Vec<Reply>),
}

impl Reply {
    pub(crate) fn bulk(text: &str) -> Reply {
        Reply::Bulk(text.into())
    }

    pub(crate) fn ok() -> Reply {
        Reply::Simple("OK".into())
    }

    /// The text of a simple string or a bulk string. Panics for any other reply.
    pub(crate) fn text(self) -> String {
        match self {
            Reply::Simple(text) => text,
            Reply::Bulk(bytes) => String::from_utf8(bytes).unwrap(),
            other => panic!("not a string: {other:?}"),
        }
    }

    pub(crate) fn integer(self) -> i64 {
        match self {
            Reply::Integer(number) => number,
            other => panic!("not an integer: {other:?}"),
        }
    }

    pub(crate) fn array(self) -> Vec<Reply> {
        match self {
            Reply::Array(items) => items,
            other => panic!("not an array: {other:?}"),
        }
    }

    /// The value of a field in a map, which RESP2 encodes as an array of alternating names and values.
    pub(crate) fn field(&self, name: &str) -> Option<&Reply> {
        let Reply::Array(items) = self else { return None };
        items.as_chunks().0.iter().find(|[key, _]| *key == Reply::bulk(name)).map(|[_, value]| value)
    }

    /// The error text, or an empty string if the reply is not an error.
    pub(crate) fn error(&self) -> &str {
        match self {
            Reply::Error(text) => text,
            _ => "",
        }
    }
}

/// A client with one connection to a server.
pub(crate) struct Client {
    stream: BufReader<TcpStream>,
}

impl Client {
    /// Connects to the local node on `port`. Panics if the connection fails.
    pub(crate) fn connect(port: u16) -> Client {
        Client::try_connect(("127.0.0.1", port)).unwrap()
    }

    pub(crate) fn try_connect(address: impl ToSocketAddrs) -> io::Result<Client> {
        Client::from_stream(TcpStream::connect(address)?, REPLY_TIMEOUT)
    }

    /// Connects with a custom timeout for the connection and for each reply.
    pub(crate) fn connect_with_timeout(address: SocketAddr, timeout: Duration) -> io::Result<Client> {
        Client::from_stream(TcpStream::connect_timeout(&address, timeout)?, timeout)
    }

    fn from_stream(stream: TcpStream, reply_timeout: Duration) -> io::Result<Client> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(reply_timeout))?;
        stream.set_write_timeout(Some(reply_timeout))?;
        Ok(Client { stream: BufReader::new(stream) })
    }

    /// Splits `line` at whitespace, sends it as a command, and returns the reply.
    pub(crate) fn run(&mut self, line: &str) -> Reply {
        self.try_run(line).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    pub(crate) fn try_run(&mut self, line: &str) -> io::Result<Reply> {
        self.try_call(&line.split_whitespace().map(str::as_bytes).collect::<Vec<_>>())
    }

    /// A field of `GYRE STATUS` as text. If the field is an array, the text has one line for each item.
    pub(crate) fn status(&mut self, name: &str) -> String {
        let status = self.run("GYRE STATUS");
        match status.field(name) {
            Some(Reply::Integer(number)) => number.to_string(),
            Some(Reply::Array(items)) => items.iter().map(|item| item.clone().text() + "\n").collect(),
            Some(other) => other.clone().text(),
            None => panic!("no {name} in {status:?}"),
        }
    }

    /// The value of `name` in a section of `INFO`.
    pub(crate) fn info(&mut self, section: &str, name: &str) -> String {
        let info = self.run(&format!("INFO {section}")).text();
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_else(|| panic!("no {name} in {info}")).to_string()
    }

    /// Sends a command with binary arguments and returns its reply.
    pub(crate) fn call(&mut self, arguments: &[&[u8]]) -> Reply {
        self.try_call(arguments).unwrap()
    }

    fn try_call(&mut self, arguments: &[&[u8]]) -> io::Result<Reply> {
        self.send_raw(&encode(arguments))?;
        self.receive()
    }

    /// Sends all `lines` at once, each as one command, and then reads all replies.
    pub(crate) fn pipeline(&mut self, lines: &[String]) -> Vec<Reply> {
        let encode_line =
            |line: &String| encode(&line.split_whitespace().map(str::as_bytes).collect::<Vec<_>>());
        self.send_raw(&lines.iter().flat_map(encode_line).collect::<Vec<u8>>()).unwrap();
        lines.iter().map(|_| self.receive().unwrap()).collect()
    }

    pub(crate) fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Returns two clients that share this connection: the first for sending, and the second for receiving.
    pub(crate) fn split(self) -> (Client, Client) {
        let stream = self.stream.get_ref().try_clone().unwrap();
        (Client { stream: BufReader::new(stream) }, self)
    }

    /// Reads until the server closes the connection.
    pub(crate) fn read_until_close(mut self) -> io::Result<Vec<u8>> {
        let mut received = Vec::new();
        // If the server closes the connection while the client is still sending, the client may receive a TCP
        // reset. Return the data that arrived before the reset.
        match self.stream.read_to_end(&mut received) {
            Ok(_) => Ok(received),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset && !received.is_empty() => {
                Ok(received)
            }
            Err(error) => Err(error),
        }
    }

    /// Closes the sending direction of the connection. Replies can still be received.
    pub(crate) fn finish_sending(&self) {
        // Fails only if the server has already closed the connection.
        let _ = self.stream.get_ref().shutdown(Shutdown::Write);
    }

    /// Reads one reply.
    pub(crate) fn receive(&mut self) -> io::Result<Reply> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let malformed = || io::Error::other(format!("malformed reply {line:?}"));
        let body = line.strip_suffix("\r\n").ok_or_else(malformed)?;
        let (kind, body) = body.split_at_checked(1).ok_or_else(malformed)?;
        let number = || body.parse::<i64>().map_err(|_| malformed());
        Ok(match kind {
            "+" => Reply::Simple(body.into()),
            "-" => Reply::Error(body.into()),
            ":" => Reply::Integer(number()?),
            "$" | "*" if number()? < 0 => Reply::Null,
            "$" => Reply::Bulk(self.receive_bytes(usize::try_from(number()?).unwrap())?),
            "*" | "~" => Reply::Array(self.receive_many(number()?)?),
            "%" => Reply::Array(self.receive_many(number()? * 2)?),
            ">" => Reply::Push(self.receive_many(number()?)?),
            "_" => Reply::Null,
            _ => return Err(malformed()),
        })
    }

    fn receive_many(&mut self, count: i64) -> io::Result<Vec<Reply>> {
        (0..count).map(|_| self.receive()).collect()
    }

    fn receive_bytes(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length + 2];
        self.stream.read_exact(&mut bytes)?;
        let terminator = bytes.split_off(length);
        if terminator == b"\r\n" {
            Ok(bytes)
        } else {
            Err(io::Error::other("a bulk string lacks its CRLF terminator"))
        }
    }
}

/// Encodes a command as RESP.
pub(crate) fn encode(arguments: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments {
        bytes.extend(format!("${}\r\n", argument.len()).bytes());
        bytes.extend_from_slice(argument);
        bytes.extend(b"\r\n");
    }
    bytes
}

/// Encodes a command whose arguments are separated by spaces.
pub(crate) fn encode_line(line: &str) -> Vec<u8> {
    encode(&line.split_whitespace().map(str::as_bytes).collect::<Vec<_>>())
}
