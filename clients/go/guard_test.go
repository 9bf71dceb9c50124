package regent

import (
	"encoding/json"
	"os"
	"testing"
)

type vector struct {
	Name           string
	TTLMs          int64
	Servers, First int
	Steps          []step
}

type step struct {
	Op                                                  string
	Now, Seq, TTLMs, ValidUntil, NextKeepalive, NextDue int64
	Server                                              int
	Extended, Valid                                     bool
}

func vectors(t *testing.T, name string) (all []vector) {
	file := must(os.Open("../vectors/" + name))
	defer file.Close()
	decoder := json.NewDecoder(file)
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&all); err != nil || len(all) == 0 {
		t.Fatal("no vectors:", err)
	}
	return all
}

func TestGuardPassesTheVectors(t *testing.T) {
	for _, vector := range vectors(t, "guard.json") {
		guard := newGuard(vector.TTLMs)
		for i, want := range vector.Steps {
			got := want
			switch want.Op {
			case "sent":
				got.Seq = guard.recordSent(want.Now)
			case "ack":
				got.Extended = guard.recordAck(want.Seq, want.TTLMs)
			case "lost":
				guard.lost()
			case "check":
				got.Valid = guard.isValid(want.Now)
			default:
				t.Fatal("unknown op", want.Op)
			}
			got.ValidUntil, got.NextKeepalive = guard.validUntil, guard.nextRenewal
			if got != want {
				t.Errorf("%s, step %d:\n got %+v\nwant %+v", vector.Name, i, got, want)
			}
		}
	}
}

func TestSchedulePassesTheVectors(t *testing.T) {
	for _, vector := range vectors(t, "schedule.json") {
		guard, schedule := newGuard(vector.TTLMs), schedule{nodes: vector.Servers, first: vector.First}
		for i, want := range vector.Steps {
			got := want
			switch want.Op {
			case "send":
				got.Seq = guard.recordSent(want.Now)
				got.Server = schedule.nextNode(want.Now, got.Seq, guard)
			case "ack":
				if guard.recordAck(want.Seq, want.TTLMs) {
					schedule.recordSuccess(want.Server, want.Seq)
				}
			case "fail":
				schedule.recordFailure(want.Server, want.Now)
			default:
				t.Fatal("unknown op", want.Op)
			}
			got.ValidUntil, got.NextDue = guard.validUntil, schedule.nextDue(guard)
			if got != want {
				t.Errorf("%s, step %d:\n got %+v\nwant %+v", vector.Name, i, got, want)
			}
		}
	}
}
