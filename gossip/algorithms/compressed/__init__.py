"""These methods help if bandwidth is scarce, as do CHOCO-SGD, compressed push-sum and SparseLoCo."""
