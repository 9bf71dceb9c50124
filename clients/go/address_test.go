// Tests of the addresses that get the token.

package regent

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestAddressIsPlainOnlyOnLoopbackOrOnRequest(t *testing.T) {
	const refused = ""
	for _, test := range []struct{ address, withoutTLS, withTLS string }{
		{"node-1:8000", "https://node-1:8000", "https://node-1:8000"},
		{" node-1/regent/ ", "https://node-1/regent", "https://node-1/regent"},
		{"192.0.2.1:80", "https://192.0.2.1:80", "https://192.0.2.1:80"},
		{"[2001:db8::1]:8000", "https://[2001:db8::1]:8000", "https://[2001:db8::1]:8000"},
		{"0.0.0.0:8000", "https://0.0.0.0:8000", "https://0.0.0.0:8000"},
		{"localhost.example", "https://localhost.example", "https://localhost.example"},
		{"127.0.0.1.example", "https://127.0.0.1.example", "https://127.0.0.1.example"},
		{"LocalHost:8000", "http://localhost:8000", "http://localhost:8000"},
		{"127.8.9.10:8000", "http://127.8.9.10:8000", "http://127.8.9.10:8000"},
		{"[::1]:8000", "http://[::1]:8000", "http://[::1]:8000"},
		{"https://localhost", "https://localhost", "https://localhost"},
		{"http://127.0.0.1:8000", "http://127.0.0.1:8000", "http://127.0.0.1:8000"},
		{"http://node-1:8000", "http://node-1:8000", refused},
		{"HTTP://192.0.2.1", "http://192.0.2.1", refused},
		{"", refused, refused},
		{" ", refused, refused},
		{":8000", refused, refused},
		{"http://:8000", refused, refused},
		{"::1:8000", refused, refused},
		{"localhost@node-1", refused, refused},
	} {
		for settings, expected := range map[*tls.Config]string{nil: test.withoutTLS, {RootCAs: x509.NewCertPool()}: test.withTLS} {
			found := refused
			if client, err := NewClient(Config{URLs: []string{"https://first", test.address}, Token: "t", TLS: settings}); err == nil {
				found = client.urls[1]
			}
			if found != expected {
				t.Errorf("%q with TLS %t: got %q, expected %q", test.address, settings != nil, found, expected)
			}
		}
	}
}

func TestTokenFollowsNoRedirect(t *testing.T) {
	plain := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		t.Error("the client has followed the redirect")
		grant(w, 7, false)
	}))
	defer plain.Close()
	elector, _ := scripted(t, http.RedirectHandler(plain.URL, http.StatusTemporaryRedirect).ServeHTTP)
	var response *Error
	if _, err := elector.Leader(t.Context()); !errors.As(err, &response) || response.Status != http.StatusTemporaryRedirect {
		t.Fatal("the call ended with", err)
	}
}
