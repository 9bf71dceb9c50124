//! Tests streams to sessions with real nodes, and with agents and programs that are part of the test.

mod access;
mod browser;
mod hibernation;
mod ports;
mod proxy;
mod support;
mod websockets;
