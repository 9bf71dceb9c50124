// A WebSocket client for short, unfragmented messages, because the module has no dependencies.

package main

import (
	"bufio"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/http"
	"time"
)

// First bytes of frames.
const textFrame, closeFrame, pingFrame, pongFrame = 0x81, 0x88, 0x89, 0x8a

type webSocket struct {
	net.Conn
	reader *bufio.Reader
}

func dial(url, key string) (*webSocket, error) {
	request, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	request.Header = http.Header{
		"Connection": {"Upgrade"}, "Upgrade": {"websocket"}, "X-Agent-API-Key": {key},
		"Sec-WebSocket-Version": {"13"}, "Sec-WebSocket-Key": {"AAAAAAAAAAAAAAAAAAAAAA=="},
	}
	conn, err := net.Dial("tcp", request.Host)
	if err != nil {
		return nil, err
	}
	socket := &webSocket{conn, bufio.NewReader(conn)}
	socket.SetReadDeadline(time.Now().Add(pongWait))
	request.Write(socket) // if this fails, so does the read
	response, err := http.ReadResponse(socket.reader, request)
	if err == nil && response.StatusCode != http.StatusSwitchingProtocols {
		err = errors.New(response.Status)
	}
	return socket, err
}

// writeAll sends pings, and texts of up to 125 bytes with a mask of zeros. The reader detects a broken connection.
func (s *webSocket) writeAll(texts <-chan string) {
	for pings := time.Tick(pingPeriod); ; {
		select {
		case text := <-texts:
			s.Write(append([]byte{textFrame, 0x80 | byte(len(text)), 0, 0, 0, 0}, text...))
		case <-pings:
			s.Write([]byte{pingFrame, 0x80, 0, 0, 0, 0})
		}
	}
}

// readText returns the next text, which must be shorter than 64 KiB. Each pong extends the read deadline.
func (s *webSocket) readText() ([]byte, error) {
	var err error
	read := func(length int) []byte {
		data := make([]byte, length)
		if err == nil {
			_, err = io.ReadFull(s.reader, data)
		}
		return data
	}
	for err == nil {
		header := read(2)
		length := int(header[1])
		if length == 126 {
			length = int(binary.BigEndian.Uint16(read(2)))
		}
		switch payload := read(length); header[0] {
		case textFrame:
			return payload, err
		case pongFrame:
			s.SetReadDeadline(time.Now().Add(pongWait))
		case closeFrame:
			return nil, io.EOF
		}
	}
	return nil, err
}
