//! Incremental parser for server-sent events. Supports the part of the WHATWG standard that Regent nodes use.

/// Maximum size of a message in bytes. Records have at most 1 MiB, so Regent nodes never send longer messages.
const MAX_MESSAGE: usize = 4 << 20;

/// A server-sent event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    /// Value of the field `id`.
    pub(crate) id: Option<String>,
    /// Value of the field `event`.
    pub(crate) kind: Option<String>,
    /// Values of the fields `data`, joined by line breaks. `None` in a message that only advances the id.
    pub(crate) data: Option<String>,
}

/// Error for a message that exceeds [`MAX_MESSAGE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MessageTooLong;

/// Parser with the received part of the current message.
#[derive(Debug, Default)]
pub(crate) struct Parser {
    buffer: Vec<u8>,
    /// Length of the prefix of `buffer` that is known to contain no line break.
    searched: usize,
    id: Option<String>,
    kind: Option<String>,
    data: Option<String>,
}

impl Parser {
    /// Adds received bytes. Returns the messages that they complete.
    pub(crate) fn feed(&mut self, chunk: &[u8]) -> Result<Vec<Message>, MessageTooLong> {
        self.buffer.extend_from_slice(chunk);
        let mut messages = Vec::new();
        let mut line_start = 0;
        let mut searched = self.searched;
        while let Some(length) = self.buffer[searched..].iter().position(|&byte| byte == b'\n') {
            let end = searched + length;
            let line = String::from_utf8_lossy(&self.buffer[line_start..end]).into_owned();
            line_start = end + 1;
            searched = line_start;
            messages.extend(self.line(line.strip_suffix('\r').unwrap_or(&line)));
        }
        self.buffer.drain(..line_start);
        self.searched = self.buffer.len();
        if self.buffer.len() + self.data.as_ref().map_or(0, String::len) > MAX_MESSAGE {
            return Err(MessageTooLong);
        }
        Ok(messages)
    }

    fn line(&mut self, line: &str) -> Option<Message> {
        if line.is_empty() {
            let id = self.id.take();
            let kind = self.kind.take();
            let data = self.data.take();
            return (id.is_some() || data.is_some()).then_some(Message { id, kind, data });
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "data" => match &mut self.data {
                None => self.data = Some(value.to_owned()),
                Some(data) => {
                    data.push('\n');
                    data.push_str(value);
                }
            },
            "event" => self.kind = Some(value.to_owned()),
            "id" if !value.contains('\0') => self.id = Some(value.to_owned()),
            // Ignores comments, which have an empty field name, and `retry`, because the client has its own backoff.
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: &[u8] =
        b": hello\n\nid: 5.0\ndata: {\"a\":1}\n\nid:5.1\r\nevent: odd\r\ndata:x\r\ndata: y\r\n\r\nid: 6.0\ndata: half";

    #[test]
    fn parses_messages_in_chunks_of_any_size() {
        let expected = [("5.0", "{\"a\":1}"), ("5.1", "x\ny")].map(|(id, data)| Message {
            id: Some(id.to_owned()),
            kind: (id == "5.1").then(|| "odd".to_owned()),
            data: Some(data.to_owned()),
        });
        for size in 1..STREAM.len() {
            let mut parser = Parser::default();
            let got: Vec<Message> = STREAM
                .chunks(size)
                .flat_map(|chunk| parser.feed(chunk).unwrap())
                .collect();
            assert_eq!(got, expected, "in chunks of {size}");
        }
    }

    /// Regression: each chunk caused a new search of the whole buffer. Four megabytes took seconds in network packets,
    /// and hours in single bytes.
    #[test]
    fn long_line_in_small_chunks_is_searched_once() {
        let mut parser = Parser::default();
        for _ in 0..1 << 20 {
            assert!(parser.feed(b"x").unwrap().is_empty());
        }
    }

    #[test]
    fn endless_message_is_rejected() {
        let mut parser = Parser::default();
        let chunk = vec![b'x'; 1 << 20];
        let fed: Vec<_> = (0..5).map(|_| parser.feed(&chunk).is_ok()).collect();
        assert_eq!(fed, [true, true, true, true, false]);
    }
}
