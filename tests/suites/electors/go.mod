module regent.example/candidate

go 1.24

require regent.example/regent v0.0.0

replace regent.example/regent => ../../../clients/go
