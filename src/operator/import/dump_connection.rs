//! A connection for pipelines that include `DUMP`. The `redis` crate holds every reply in memory, which a large
//! collection does not fit in. This connection speaks RESP2, and keeps long strings in a [`PayloadBuffer`].

use std::io::{self, BufRead, BufReader, Read, Write};

use redis::{ConnectionAddr, FromRedisValue, Pipeline, RedisResult, Value};

use super::payload::{Payload, PayloadBuffer};
use super::socket::{self, Stream};
use crate::operator::status::{CliError, ClientTlsOptions, NodeClient};

const LINE_BYTES_MAX: u64 = 64 << 10;
const NESTING_MAX: usize = 8;
const READ_BUFFER_BYTES: usize = 64 << 10;

/// A reply other than an error.
#[derive(Debug)]
pub(super) enum Reply {
    Bulk(Payload),
    Array(Vec<Reply>),
    /// A status, an integer or nil.
    Simple(Value),
}

impl Reply {
    /// The reply to `DUMP`; `None` if the key does not exist.
    pub(super) fn into_payload(self) -> Option<Payload> {
        if let Reply::Bulk(payload) = self { Some(payload) } else { None }
    }

    /// The elements of an array of length `N`, such as the reply to `EXEC`.
    pub(super) fn into_array<const N: usize>(self) -> RedisResult<[Reply; N]> {
        let Reply::Array(elements) = self else { return Err(malformed().into()) };
        elements.try_into().map_err(|_| malformed().into())
    }

    /// Loads the reply into memory, and converts it.
    pub(super) fn parse<T: FromRedisValue>(self) -> RedisResult<T> {
        Ok(redis::from_redis_value(self.into_value()?)?)
    }

    fn into_value(self) -> io::Result<Value> {
        Ok(match self {
            Reply::Bulk(Payload::Memory(bytes)) => Value::BulkString(bytes),
            Reply::Bulk(payload) => Value::BulkString(payload.load()?.into_owned()),
            Reply::Array(elements) => {
                Value::Array(elements.into_iter().map(Reply::into_value).collect::<Result<_, _>>()?)
            }
            Reply::Simple(value) => value,
        })
    }
}

/// The replies to a pipeline, in order.
pub(super) struct Replies(std::vec::IntoIter<Reply>);

impl Replies {
    /// Skips `count` replies, and returns the next one.
    ///
    /// # Panics
    /// If the pipeline had no such command.
    pub(super) fn take_after(&mut self, count: usize) -> Reply {
        self.0.nth(count).expect("each command has a reply")
    }

    /// The next reply.
    pub(super) fn take(&mut self) -> Reply {
        self.take_after(0)
    }
}

/// See the [module](self). After an I/O error, the connection must not be used again.
pub(super) struct DumpConnection {
    stream: BufReader<Box<dyn Stream>>,
    /// The first error reply to the current pipeline.
    error_reply: Option<Value>,
}

impl DumpConnection {
    /// Connects to `address`, and authenticates if there is a `password`.
    pub(super) fn open(
        address: &ConnectionAddr,
        tls: &ClientTlsOptions,
        user: Option<&str>,
        password: Option<&str>,
    ) -> RedisResult<DumpConnection> {
        let mut connection = DumpConnection::over(socket::connect(address, tls)?.0);
        if let Some(password) = password {
            connection.request(redis::pipe().cmd("AUTH").arg(user).arg(password))?;
        }
        Ok(connection)
    }

    /// Connects to `node`.
    pub(super) fn to_node(node: &NodeClient) -> Result<DumpConnection, CliError> {
        let tls = node.tls.clone().unwrap_or_default();
        DumpConnection::open(&node.address(), &tls, node.user.as_deref(), node.password.as_deref())
            .map_err(|error| node.error(&error))
    }

    pub(super) fn over(stream: Box<dyn Stream>) -> DumpConnection {
        DumpConnection { stream: BufReader::with_capacity(READ_BUFFER_BYTES, stream), error_reply: None }
    }

    /// Sends `pipeline`, which must not be atomic, and receives all replies. Fails if one of them is or contains an error.
    pub(super) fn request(&mut self, pipeline: &Pipeline) -> RedisResult<Replies> {
        self.stream.get_mut().write_all(&pipeline.get_packed_pipeline())?;
        self.stream.get_mut().flush()?;
        let buffer = &mut PayloadBuffer::default();
        let replies = (0..pipeline.len()).map(|_| self.receive(buffer, 0)).collect::<RedisResult<Vec<_>>>();
        self.error_reply.take().map(Value::extract_error).transpose()?;
        Ok(Replies(replies?.into_iter()))
    }

    fn receive(&mut self, buffer: &mut PayloadBuffer, depth: usize) -> RedisResult<Reply> {
        let line = self.receive_line()?;
        let (kind, rest) = line.split_first().ok_or_else(malformed)?;
        let length = str::from_utf8(rest).ok().and_then(|digits| digits.trim_end().parse::<u64>().ok());
        match (kind, length) {
            (b'$', Some(bytes)) => {
                let payload = buffer.store(&mut self.stream, bytes)?;
                if self.receive_line()? != b"\r\n" {
                    return Err(malformed().into());
                }
                Ok(Reply::Bulk(payload))
            }
            (b'*', Some(_)) if depth == NESTING_MAX => Err(malformed().into()),
            (b'*', Some(count)) => (0..count)
                .map(|_| self.receive(buffer, depth + 1))
                .collect::<Result<_, _>>()
                .map(Reply::Array),
            (b'$' | b'*', None) if rest == b"-1\r\n" => Ok(Reply::Simple(Value::Nil)),
            (b'+' | b':', _) => redis::parse_redis_value(&line).map(Reply::Simple),
            (b'-', _) => {
                self.error_reply.get_or_insert(redis::parse_redis_value(&line)?);
                Ok(Reply::Simple(Value::Nil))
            }
            _ => Err(malformed().into()),
        }
    }

    /// Returns a line with its terminator.
    fn receive_line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        self.stream.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        match line.last() {
            Some(b'\n') => Ok(line),
            _ if line.len() as u64 == LINE_BYTES_MAX => Err(malformed()),
            _ => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server has closed the connection")),
        }
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the server has sent a malformed reply")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A server that ignores the requests, and sends fixed replies.
    struct MockServer(io::Cursor<Vec<u8>>);

    impl Read for MockServer {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(buffer)
        }
    }

    impl Write for MockServer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// A connection that receives `replies`, in which each space stands for a line terminator.
    pub(in super::super) fn mock_connection(replies: &str) -> DumpConnection {
        DumpConnection::over(Box::new(MockServer(io::Cursor::new(replies.replace(' ', "\r\n").into()))))
    }

    #[test]
    fn an_error_reply_fails_only_its_own_pipeline() {
        let mut connection = mock_connection("*2 -BUSY :1 -ERR *3 $2 ab $-1 :7 ");
        let error = connection.request(redis::pipe().cmd("EXEC").cmd("DUMP")).err().unwrap();
        assert_eq!(error.code(), Some("BUSY"));
        let reply = connection.request(redis::pipe().cmd("EXEC")).unwrap().take();
        assert_eq!(reply.parse::<(String, Option<String>, i64)>().unwrap(), ("ab".into(), None, 7));
    }

    #[test]
    fn a_malformed_reply_is_an_error() {
        let (nested, long) = ("*1 ".repeat(100_000), "+".repeat(100_000) + " ");
        for reply in
            ["", "\n", "$", "$3 ab ", "$1 abc ", "$99999999999999 a", "*99999999999999 :1 ", "$-2 ", ":x "]
                .into_iter()
                .chain([&*nested, &long])
        {
            assert!(mock_connection(reply).request(redis::pipe().cmd("DUMP")).is_err(), "{reply:.20}");
        }
    }
}
