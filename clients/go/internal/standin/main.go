// Standin behaves like StreamSpace's Docker agent with the edits of the README. It prints commands instead of executing them.
//
// Like that agent, it connects to one node and never reconnects, exits 500 ms after SIGTERM, and panics when a Renew fails or
// its node shuts down.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"regent.example/regent/internal/standin/leaderelection"
)

const (
	pongWait   = 5 * time.Second
	pingPeriod = time.Second
)

func main() {
	ctx, cancel := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer cancel()
	agent := &standIn{id: os.Getenv("AGENT_ID"), outgoing: make(chan string, 1)}
	onElected := func() {
		go func() {
			agent.handlePing() // otherwise the node waits 2 s for a first frame
			if err := leaderelection.Run(agent.Run); err != nil {
				log.Fatal(err)
			}
		}()
	}
	go leaderelection.Poll(ctx, agent.id, onElected, func() { panic("lost the lease") })
	<-ctx.Done()
	time.Sleep(500 * time.Millisecond)
}

type standIn struct {
	id       string
	outgoing chan string
}

// Run serves one connection. It does not report the end of that connection as an error.
func (a *standIn) Run() error {
	url, key := os.Getenv("CONTROL_PLANE_URL")+"/api/v1/agents/", os.Getenv("AGENT_API_KEY")
	if err := a.register(url+"register", key); err != nil {
		return err
	}
	conn, err := dial(url+"connect?agent_id="+a.id, key)
	if err != nil {
		return err
	}
	defer conn.Close()
	go conn.writeAll(a.outgoing)
	for {
		message, err := conn.readText()
		if err != nil {
			return nil
		}
		leaderelection.Do(func() { a.handleMessage(message) })
		conn.SetReadDeadline(time.Now().Add(pongWait)) // a command may take longer than pongWait
	}
}

// register uses the id as the region too, so that tests can place sessions on this agent.
func (a *standIn) register(url, key string) error {
	body := fmt.Sprintf(`{"agentId": %q, "platform": "docker", "region": %[1]q}`, a.id)
	request, err := http.NewRequest(http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	request.Header = http.Header{"X-Agent-API-Key": {key}, "Content-Type": {"application/json"}}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	if response.StatusCode >= 300 {
		return fmt.Errorf("failed to register: %s", response.Status)
	}
	return response.Body.Close()
}

func (a *standIn) handleMessage(message []byte) {
	var frame struct {
		Type    string
		Payload struct {
			Action  string
			Payload struct{ SessionID string }
		}
	}
	if err := json.Unmarshal(message, &frame); err != nil {
		log.Fatal(err)
	}
	switch frame.Type {
	case "command":
		session := frame.Payload.Payload.SessionID
		fmt.Println(frame.Payload.Action, session)
		a.outgoing <- fmt.Sprintf(`{"type": "command_response", "success": true, "sessionId": %q}`, session)
	case "ping":
		a.handlePing()
	case "shutdown":
		panic("the node shuts down")
	}
}

func (a *standIn) handlePing() { a.outgoing <- `{"type": "pong"}` }
