// Starts `regent dev` for all tests and examples. Tests that harm nodes run one after the other, and restore them.

package regent

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// Contents of dev.json.
var cluster struct {
	Nodes []*node
	Token string `json:"admin_token"`
}

type node struct {
	ID, PID int
	HTTP    string
	Command []string
}

func TestMain(m *testing.M) {
	if name := os.Getenv(replicaVariable); name != "" {
		runReplica(name)
	}
	binary := os.Getenv("REGENT_TEST_BINARY")
	if binary == "" {
		log.Fatal("set REGENT_TEST_BINARY to the path of regent, or run tests/suites/run.sh go")
	}
	folder := must(os.MkdirTemp("", "regent-go-"))
	dev := command(binary, "dev", "--isolation", "none", "--http-port", "0", "--data", folder)
	dev.Stderr = must(os.Create(filepath.Join(folder, "dev.log")))
	lines := bufio.NewScanner(must(dev.StdoutPipe()))
	check(dev.Start())
	for !strings.HasPrefix(lines.Text(), "ready ") {
		if !lines.Scan() {
			log.Fatal("regent dev did not start; logs are in ", folder)
		}
	}
	check(json.Unmarshal(must(os.ReadFile(filepath.Join(folder, "dev.json"))), &cluster))
	os.Setenv("REGENT_URL", strings.Join(urlsFrom(cluster.Nodes[0]), ","))
	os.Setenv("REGENT_TOKEN", cluster.Token)
	code := m.Run()
	dev.Process.Signal(os.Interrupt)
	dev.Wait()
	if code != 0 {
		log.Fatal("logs are in ", folder)
	}
	os.RemoveAll(folder)
}

// command returns a process that ends with the tests.
func command(name string, args ...string) *exec.Cmd {
	process := exec.Command(name, args...)
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return process
}

// urlsFrom returns the URLs of all nodes, beginning with this one.
func urlsFrom(first *node) []string {
	urls := []string{first.HTTP}
	for _, other := range cluster.Nodes {
		if other != first {
			urls = append(urls, other.HTTP)
		}
	}
	return urls
}

func electorAt(first *node, election Election) *Elector {
	return must(NewElector(must(NewClient(Config{URLs: urlsFrom(first), Token: cluster.Token})), election))
}

// api calls the first node that succeeds.
func api(t *testing.T, method, path string, result any) {
	eventually(t, method+" "+path, func() bool {
		for _, node := range cluster.Nodes {
			if node.call(method, "/api/v1/"+path, result) {
				return true
			}
		}
		return false
	})
}

func (n *node) call(method, path string, result any) bool {
	ctx, cancel := context.WithTimeout(context.Background(), responseTimeout)
	defer cancel()
	request := must(http.NewRequestWithContext(ctx, method, n.HTTP+path, nil))
	request.Header.Set("Authorization", "Bearer "+cluster.Token)
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode < 300 && (result == nil || json.NewDecoder(response.Body).Decode(result) == nil)
}

func raftLeader(t *testing.T) *node {
	var view struct{ Leader int }
	eventually(t, "a leader of the cluster", func() bool {
		api(t, "GET", "cluster", &view)
		return view.Leader != 0
	})
	return cluster.Nodes[view.Leader-1]
}

// awaitQueue waits until the candidates of a lease are these, in this order.
func awaitQueue(t *testing.T, lease string, holders ...string) {
	eventually(t, fmt.Sprint("the queue ", holders), func() bool {
		var state struct{ Candidates []struct{ Holder string } }
		api(t, "GET", "leases/"+lease, &state)
		var queue []string
		for _, candidate := range state.Candidates {
			queue = append(queue, candidate.Holder)
		}
		return fmt.Sprint(queue) == fmt.Sprint(holders)
	})
}

// kill kills a node until the end of the test.
func (n *node) kill(t *testing.T) { n.end(t, syscall.SIGKILL) }

// stop shuts a node down until the end of the test.
func (n *node) stop(t *testing.T) { n.end(t, syscall.SIGTERM) }

func (n *node) end(t *testing.T, signal syscall.Signal) {
	check(syscall.Kill(n.PID, signal))
	eventually(t, "the end of the node", func() bool { return syscall.Kill(n.PID, 0) != nil })
	t.Cleanup(func() {
		process := command(n.Command[0], n.Command[1:]...)
		check(process.Start())
		go process.Wait()
		n.PID = process.Process.Pid
		n.awaitReady(t)
	})
}

// freeze freezes a node until the end of the test.
func (n *node) freeze(t *testing.T) {
	check(syscall.Kill(n.PID, syscall.SIGSTOP))
	t.Cleanup(func() {
		check(syscall.Kill(n.PID, syscall.SIGCONT))
		n.awaitReady(t)
	})
}

func (n *node) awaitReady(t *testing.T) {
	eventually(t, "a ready node", func() bool { return n.call("GET", "/readyz", nil) })
}
