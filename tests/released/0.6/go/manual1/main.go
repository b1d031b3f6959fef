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

	keys := db.Namespace("default")
	if err := keys.Put(ctx, "greeting", []byte("hello")); err != nil {
		log.Fatal(err)
	}
	value, err := keys.Get(ctx, "greeting")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(string(value))
}
