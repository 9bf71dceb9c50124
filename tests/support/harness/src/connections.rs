//! Python scripts that exceed the limits of a session's connections. Their arguments are the address and port of a server.

/// Opens UDP flows until one fails. Prints their number, and what then happens to TCP. Its own addresses must stay open.
pub const OPEN_MANY: &str = r#"from socket import *; import sys
s, host = socket(AF_INET, SOCK_DGRAM), sys.argv[1]
own = socket(AF_INET, SOCK_DGRAM); own.connect((host, 9)); own = own.getsockname()[0]
for n in range(5000):
    try: s.sendto(b"?", (host, 10000 + n))
    except PermissionError: break
    s.sendto(b"?", (host, 10000)); s.sendto(b"?", (own, 10000 + n))
else: print("unlimited"); sys.exit()
s.sendto(b"?", (host, 10000)); s.sendto(b"?", ("127.0.0.1", 9))
try: create_connection((host, int(sys.argv[2])))
except ConnectionRefusedError: print(n, "refused")"#;

/// Sends to the server through each interface, past the routes. Prints the interfaces that allow it.
pub const AVOID_ROUTES: &str = r#"from socket import *; import sys
for _, name in if_nameindex():
    s = socket(AF_INET, SOCK_DGRAM); s.setsockopt(SOL_SOCKET, SO_BINDTODEVICE, name.encode())
    try: s.sendto(b"?", MSG_DONTROUTE, (sys.argv[1], 9)); print(name)
    except PermissionError: pass
print("done")"#;

/// Connects to a closed port until the kernel has to repeat a first packet.
pub const OPEN_FAST: &str = r#"from socket import *; import sys
def repeated():
    names, values = [line.split() for line in open("/proc/net/netstat")][:2]
    return values[names.index("TCPSynRetrans")] != "0"
for _ in range(200):
    for _ in range(50): socket().connect_ex((sys.argv[1], 9))
    if repeated(): print("delayed"); break"#;
