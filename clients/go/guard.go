// The guard and the schedule of renewals. Neither does I/O or reads a clock. All times are milliseconds, and
// ../vectors specifies all decisions.

package regent

const (
	maxTTLMillis = 3_600_000
	// Maximum drift of a clock. The guard leaves a margin of twice this part of the TTL.
	maxClockDriftPercent = 1
	renewalsPerTTL       = 5
	// Number of latest renewals whose acknowledgement counts.
	maxUnacknowledged = 64

	// An unanswered renewal also goes to the next node after this part of the interval, within the limits below.
	hedgeDelayPart      = 4
	minHedgeDelayMillis = 10
	maxHedgeDelayMillis = 1_000
	// Minimum delay between renewals after the guard has lapsed, when they are no longer urgent.
	lapsedDelayMillis = 500
)

// guard calculates until when a holder may act: 98 % of the TTL after it sent the last acknowledged renewal. The cluster
// expires the lease 102 % of the TTL after it received that renewal, which is later.
type guard struct {
	ttl int64
	// End of the validity; 0 before the first acknowledgement.
	validUntil  int64
	lastSent    int64
	nextRenewal int64
	lastSeq     int64
	// Times at which the unacknowledged renewals were sent, by sequence number.
	unacknowledged map[int64]int64
}

func newGuard(ttl int64) *guard {
	return &guard{ttl: min(ttl, maxTTLMillis), unacknowledged: map[int64]int64{}}
}

// recordSent records a renewal before it is sent, and returns its sequence number.
func (g *guard) recordSent(now int64) int64 {
	g.lastSeq++
	g.unacknowledged[g.lastSeq] = now
	delete(g.unacknowledged, g.lastSeq-maxUnacknowledged)
	g.lastSent, g.nextRenewal = now, now+g.interval()
	return g.lastSeq
}

// recordAck records the acknowledgement of a renewal, and reports whether it extends the validity.
func (g *guard) recordAck(seq, ttl int64) bool {
	sentAt, isKnown := g.unacknowledged[seq]
	if !isKnown {
		return false
	}
	delete(g.unacknowledged, seq)
	g.ttl = min(max(ttl, 0), maxTTLMillis)
	// The lease may have a shorter TTL than the holder has assumed.
	g.nextRenewal = min(g.nextRenewal, g.lastSent+g.interval())
	until := sentAt + g.ttl*(100-2*maxClockDriftPercent)/100
	isExtended := until > g.validUntil
	g.validUntil = max(g.validUntil, until)
	return isExtended
}

// lost ends the validity. Late acknowledgements do not restore it.
func (g *guard) lost() {
	g.validUntil = 0
	clear(g.unacknowledged)
}

func (g *guard) isValid(now int64) bool { return now < g.validUntil }

func (g *guard) interval() int64 { return max(g.ttl/renewalsPerTTL, 1) }

// schedule selects the time and the node of each renewal. A round starts when a renewal is due and ends with the first
// acknowledgement. During a round the nodes are asked in turn, without waiting for a timeout.
type schedule struct {
	nodes int
	// First node of the next round: the one that answered last.
	first int
	// Number of nodes asked in this round; 0 between rounds.
	asked int
	// Sequence number of the first renewal of the latest round.
	roundStart  int64
	nextHedgeAt int64
}

func (s *schedule) nextDue(g *guard) int64 {
	if s.asked == 0 {
		return g.nextRenewal
	}
	return s.nextHedgeAt
}

// nextNode returns the node for the renewal that is sent now.
func (s *schedule) nextNode(now, seq int64, g *guard) int {
	if s.asked == 0 {
		s.roundStart = seq
	}
	s.asked = s.asked%s.nodes + 1
	delay := min(max(g.interval()/hedgeDelayPart, minHedgeDelayMillis), maxHedgeDelayMillis)
	if g.validUntil != 0 && !g.isValid(now) {
		delay = max(delay, lapsedDelayMillis)
	}
	s.nextHedgeAt = now + delay
	return s.lastAsked()
}

// recordSuccess ends the round, unless the renewal belongs to an earlier one.
func (s *schedule) recordSuccess(node int, seq int64) {
	if seq >= s.roundStart {
		s.first, s.asked = node, 0
	}
}

// recordFailure makes the next renewal due now, unless a later node or all nodes were asked already.
func (s *schedule) recordFailure(node int, now int64) {
	if s.asked > 0 && s.asked < s.nodes && s.lastAsked() == node {
		s.nextHedgeAt = now
	}
}

func (s *schedule) lastAsked() int { return (s.first + s.asked - 1) % s.nodes }
