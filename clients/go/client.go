// Package regent elects a leader among programs, with the leases of a Regent cluster.
//
// An [Elector] waits for a lease and returns a [Leadership]. A [Backend] serves callers that poll, such as the agents of
// StreamSpace.
//
// At most one leadership of a lease is valid at any time, as long as clocks drift by at most 1 %. A program can still be
// frozen between a check and an action. If an action must never happen twice, send [Leadership.Token] with it, and let the
// target refuse tokens that are lower than the highest one it has seen.
package regent

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"
	"unicode"
)

const (
	// Maximum delay after the first round in which all nodes failed. It doubles with each round.
	initialBackoff = 50 * time.Millisecond
	// Maximum delay between later rounds. A candidate keeps its place in the queue for 2 s.
	maxBackoff = time.Second
	// Maximum size of a response. A lease with a full queue is smaller.
	maxResponseBytes = 16 << 20
	// Timeout of connecting, and of the TLS handshake. Package http continues both after a request has ended.
	connectTimeout = 6 * time.Second
	// Time after which an unused connection is closed.
	idleTimeout = 30 * time.Second
)

// Config describes how to reach a cluster.
type Config struct {
	// URLs of all nodes, such as "https://node-1:8000". With a single node, its failure ends the leadership.
	// Without a scheme, an address means https, except on loopback.
	URLs []string
	// API token of a user or agent.
	Token string
	// Authorities and client certificate. Nil trusts the authorities of the system.
	// Unless it is nil, a URL with http must be on loopback.
	TLS *tls.Config
	// Logger for warnings about retries. Nil selects [slog.Default].
	Logger *slog.Logger
}

// Client sends requests to the nodes of one cluster. It is safe for concurrent use.
type Client struct {
	urls   []string
	token  string
	http   *http.Client
	logger *slog.Logger
	// Clock of the guards, in milliseconds.
	now func() int64
	// Index of the node that is asked first.
	preferred atomic.Int64
}

// NewClient checks the configuration. It sends no request.
func NewClient(config Config) (*Client, error) {
	// HTTP/2 would keep using a connection to a dead node after a timeout.
	tlsConfig := cmp.Or(config.TLS.Clone(), &tls.Config{})
	tlsConfig.NextProtos = []string{"http/1.1"}
	client := &Client{
		token:  strings.TrimSpace(config.Token),
		logger: cmp.Or(config.Logger, slog.Default()),
		now:    bootMillis,
		http: &http.Client{
			Transport: &http.Transport{
				Proxy:               http.ProxyFromEnvironment,
				DialContext:         (&net.Dialer{Timeout: connectTimeout}).DialContext,
				TLSClientConfig:     tlsConfig,
				TLSHandshakeTimeout: connectTimeout,
				IdleConnTimeout:     idleTimeout,
			},
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
	}
	if client.token == "" || strings.ContainsFunc(client.token, unicode.IsControl) {
		return nil, errors.New("regent: Token must be an API token; create one with `regent token create`")
	}
	if len(config.URLs) == 0 {
		return nil, errors.New("regent: URLs is empty; list the URLs of all nodes")
	}
	for i, text := range config.URLs {
		node, isValid := parseNode(text)
		if !isValid {
			return nil, fmt.Errorf("regent: URLs[%d] must have the form https://HOST:PORT or http://HOST:PORT", i)
		}
		if config.TLS != nil && node.Scheme == "http" && !isLoopback(node) {
			return nil, fmt.Errorf("regent: %s would get the token in plain text, although TLS is set; use https://", node)
		}
		client.urls = append(client.urls, strings.TrimRight(node.String(), "/"))
	}
	return client, nil
}

// parseNode returns the URL of a node, with a scheme, and whether the text is valid.
func parseNode(text string) (*url.URL, bool) {
	text = strings.TrimSpace(text)
	hasScheme := strings.Contains(text, "://")
	if !hasScheme {
		text = "https://" + text
	}
	node, err := url.Parse(text)
	if err != nil || node.Scheme != "http" && node.Scheme != "https" || node.Hostname() == "" ||
		node.User != nil || strings.ContainsAny(text, "?#,") {
		return nil, false
	}
	// Package url would read the end of an IPv6 address without brackets as a port.
	if strings.Contains(node.Hostname(), ":") && !strings.HasPrefix(node.Host, "[") {
		return nil, false
	}
	// Package http bypasses a proxy only for this spelling.
	if strings.EqualFold(node.Hostname(), "localhost") {
		node.Host = strings.ToLower(node.Host)
	}
	if !hasScheme && isLoopback(node) {
		node.Scheme = "http"
	}
	return node, true
}

// isLoopback decides by the text of the host alone, because others may control the answers of DNS.
func isLoopback(node *url.URL) bool {
	return node.Hostname() == "localhost" || net.ParseIP(node.Hostname()).IsLoopback()
}

// Error is an error response of a node.
type Error struct {
	// HTTP status.
	Status int `json:"-"`
	// Stable error code, such as "lease_lost". It is empty if the response came from another program, such as a proxy.
	Code string `json:"code"`
	// Description for people.
	Detail string `json:"detail"`
	// Milliseconds after which an overloaded cluster wants the request again. Zero for other errors.
	RetryAfterMs int64 `json:"retryAfterMs"`
}

func (e *Error) Error() string {
	return fmt.Sprintf("%s (%s)", e.Detail, cmp.Or(e.Code, fmt.Sprint("HTTP ", e.Status)))
}

// hasCode reports whether a node answered with one of these error codes.
func hasCode(err error, codes ...string) bool {
	var response *Error
	return errors.As(err, &response) && slices.Contains(codes, response.Code)
}

// isRetryable reports whether another node or a later attempt may succeed.
func isRetryable(err error) bool {
	var response *Error
	if !errors.As(err, &response) {
		return err != nil
	}
	return response.Status >= http.StatusInternalServerError || response.Status == http.StatusTooManyRequests ||
		hasCode(err, "busy", "leases_frozen")
}

// overloadDelay returns the time that an overloaded cluster asks to wait, plus up to as much again. It is zero for other errors.
func overloadDelay(err error) time.Duration {
	var response *Error
	if !errors.As(err, &response) || response.RetryAfterMs <= 0 {
		return 0
	}
	asked := time.Duration(response.RetryAfterMs) * time.Millisecond
	return asked + mathrand.N(asked)
}

// usefulness ranks errors: the answer of a node explains more than that of a proxy, and both more than a failed connection.
func usefulness(err error) int {
	var response *Error
	switch {
	case !errors.As(err, &response):
		return 0
	case response.Code == "":
		return 1
	default:
		return 2
	}
}

// request is a call about one lease. It must be safe to repeat.
type request struct {
	lease string
	// "acquire", "renew" or "release"; empty to read the lease.
	action         string
	body           map[string]any
	idempotencyKey string
	// Timeout of an attempt on one node.
	timeout time.Duration
}

// reply has the fields of all successful responses about leases.
type reply struct {
	Holder  string `json:"holder"`
	Token   uint64 `json:"token"`
	TTL     int64  `json:"ttlMs"`
	Waited  bool   `json:"waited"`
	Revoked bool   `json:"revoked"`
	// Time at which the successful attempt was sent.
	sentAt int64
}

// send asks one node after the other, until one gives a final answer or ctx ends.
func (c *Client) send(ctx context.Context, r request) (reply, error) {
	backoff := initialBackoff
	node := int(c.preferred.Load())
	var cause error
	for attempts := 1; ctx.Err() == nil; attempts++ {
		answer, err := c.attempt(ctx, r, node)
		if !isRetryable(err) {
			c.preferred.Store(int64(node))
			return answer, err
		}
		// Later calls skip this node too. Otherwise a frozen node would fail all calls with a short deadline.
		next := (node + 1) % len(c.urls)
		c.preferred.CompareAndSwap(int64(node), int64(next))
		node = next
		if ctx.Err() != nil {
			break
		}
		if usefulness(err) >= usefulness(cause) {
			cause = err
		}
		if attempts == len(c.urls) {
			c.logger.Warn("request failed on all nodes; retrying", "lease", r.lease, "error", cause)
		}
		if delay := overloadDelay(err); delay > 0 {
			sleep(ctx, delay)
		} else if attempts%len(c.urls) == 0 {
			sleep(ctx, mathrand.N(backoff))
			backoff = min(2*backoff, maxBackoff)
		}
	}
	if cause != nil {
		return reply{}, fmt.Errorf("%w; an attempt failed: %w", ctx.Err(), cause)
	}
	return reply{}, ctx.Err()
}

// attempt sends a request once to one node.
func (c *Client) attempt(ctx context.Context, r request, node int) (reply, error) {
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	method, target := http.MethodGet, c.urls[node]+"/api/v1/leases/"+url.PathEscape(r.lease)
	var body []byte
	if r.action != "" {
		method, target = http.MethodPost, target+"/"+r.action
		body, _ = json.Marshal(r.body) // strings and integers cannot fail
	}
	message, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return reply{}, err
	}
	message.Header.Set("Authorization", "Bearer "+c.token)
	message.Header.Set("Content-Type", "application/json")
	if r.idempotencyKey != "" {
		message.Header.Set("Idempotency-Key", r.idempotencyKey)
	}
	answer := reply{sentAt: c.now()}
	response, err := c.http.Do(message)
	if err != nil {
		return reply{}, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes))
	if err != nil {
		return reply{}, fmt.Errorf("failed to read the response of %s: %w", c.urls[node], err)
	}
	if response.StatusCode != http.StatusOK {
		problem := &Error{Status: response.StatusCode}
		if json.Unmarshal(text, problem) != nil || problem.Detail == "" {
			problem.Detail = fmt.Sprintf("%s answered %.200q", c.urls[node], text)
		}
		return reply{}, problem
	}
	if json.Unmarshal(text, &answer) != nil || answer.Token == 0 {
		return reply{}, fmt.Errorf("%s is not a Regent node: it answered %.200q", c.urls[node], text)
	}
	return answer, nil
}

// sleep waits for a time, or until ctx ends.
func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
}
