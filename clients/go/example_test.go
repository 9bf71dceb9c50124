package regent_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"regent.example/regent"
)

func Example() {
	ctx := context.Background()
	client, err := regent.NewClient(regent.Config{
		URLs:  strings.Split(os.Getenv("REGENT_URL"), ","),
		Token: os.Getenv("REGENT_TOKEN"),
	})
	if err != nil {
		log.Fatal(err)
	}
	elector, err := regent.NewElector(client, regent.Election{Lease: "jobs/nightly"})
	if err != nil {
		log.Fatal(err)
	}

	leadership, err := elector.Campaign(ctx) // waits until this program leads
	if err != nil {
		log.Fatal(err)
	}
	defer leadership.Resign(context.Background())
	work(leadership.Context(), leadership.Token()) // must return when the context is cancelled
	// Output: working
}

func work(ctx context.Context, token uint64) {
	if ctx.Err() == nil && token > 0 {
		fmt.Println("working")
	}
}
