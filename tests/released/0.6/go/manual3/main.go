package main

import (
	"context"
	"fmt"
	"log"

	"tombolo.example/tombolo"
)

func main() {
	ctx := context.Background()
	db, err := tombolo.Connect(tombolo.Config{Endpoints: []string{"localhost:7101"}})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	config, err := db.Namespace("default").Mirror(ctx, tombolo.MirrorOptions{Prefix: "app/"})
	if err != nil {
		log.Fatal(err)
	}
	defer config.Close()
	for values, err := range config.Updates(ctx) {
		if err != nil {
			log.Fatal(err) // For example, the namespace was deleted.
		}
		fmt.Printf("%s\n", values) // map[app/color:blue], after `tombolo put app/color blue`
	}
}
