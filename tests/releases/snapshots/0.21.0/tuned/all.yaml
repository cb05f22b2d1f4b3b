# tuned: optimizer.lr in 2 configurations
- task=quadratic
- n=4
- rounds=9
- optimizer.lr=0.1
