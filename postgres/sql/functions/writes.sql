-- A node's batch of writes, which `write_2` receives. Each other function serves the requests of one
-- operation: it locks and judges the rows, and then changes all accepted rows in one statement.
--
-- A node's statement never waits for a row that a user's transaction has locked. It skips the row,
-- and either answers 'busy' or leaves a chore for a later poll.

create or replace function handover.retention(more jsonb) returns interval language sql immutable as $$
    select (more->>'retention_s')::float8 * interval '1 second'
$$;

create or replace function handover.texts(list jsonb) returns text[] language plpgsql immutable as $$
begin
    return array(select jsonb_array_elements_text(list));
end $$;

-- The answer to a request whose row could not be locked, or belongs to another run.
create or replace function handover.refusal(r handover.request) returns text language plpgsql as $$
begin
    return case when exists (select from handover.tasks where name = r.name and run = r.run) then 'busy' else 'other' end;
end $$;

-- Adds a revision to a row's `crashed_revisions`, which keeps the last eight.
create or replace function handover.with_revision(revisions text[], revision text) returns text[] language plpgsql immutable as $$
begin
    revisions := array_remove(revisions, coalesce(revision, '')) || coalesce(revision, '');
    return revisions[greatest(1, cardinality(revisions) - 7):];
end $$;

-- Serves 'claim'. The lock conflicts with fenced transactions, and keeps them out.
create or replace function handover.claim(me text, generation bigint, requests handover.request[])
returns setof handover.reply language plpgsql as $$
declare
    t record;
    reply handover.reply;
    -- The store cannot have forgotten a later claim than the last one that it knows.
    same_generation boolean;
    is_repeated boolean;
    offer_is_current boolean;
    -- The cluster did not know the run, so only the store can count its crashes.
    is_fresh boolean;
    is_paused boolean;
    the_deaths integer;
    the_quarantine text;
    the_revisions text[];
    names text[];
    leases bigint[];
    epochs bigint[];
    all_deaths integer[];
    revisions text[];
    accepted_offers boolean[];
    began timestamptz := clock_timestamp();
    cancelled text[];
begin
    for t in
        select r as request, r.at, r.name, r.run = row_.run as is_locked, r.lease as new_lease, r.more, row_.*,
            (r.more->>'offer_seq')::bigint as offer_seq, r.more->>'offer_writer' as offer_writer,
            (r.more->>'offer_lease')::bigint as offer_lease
        from unnest(requests) r left join lateral (
            select run, stage, owner, lease, epoch, held, paused, deaths, seq, state, output, error, delete_after, cancelling,
                offer_epoch, command, quarantine, revision, crashed_revisions, stays_paused, is_waiting, awaits_turn, lived_ms, undo
            from handover.tasks where name = r.name for update skip locked
        ) row_ on true
    loop
        reply := (t.at, null, null, null, null, null, null, null);
        same_generation := coalesce(t.epoch >> 40 = generation, false);
        is_repeated := coalesce(same_generation and t.owner = me and t.lease = t.new_lease, false);
        is_fresh := (t.more->>'fresh')::boolean and not is_repeated;
        if t.is_locked is not true then
            reply.answer := handover.refusal(t.request);
        -- To assemble the deltas of a whole batch could take longer than the node waits.
        elsif octet_length(t.state) = 0 and clock_timestamp() > began + interval '1 second' then
            reply.answer := 'busy';
        elsif t.delete_after is not null and (t.stage = 'failed' and (t.more->>'revives')::boolean) is not true then
            reply := (t.at, t.stage, null, t.error, null, t.seq, handover.whole_state(t.name, t.state), t.output);
        elsif (case when t.owner = me then same_generation and t.lease > t.new_lease
            else t.held and t.owner is distinct from t.more->>'over' end) then
            reply.answer := 'held';
            reply.text_ := t.owner;
        elsif t.cancelling is not null and t.undo is null then
            cancelled := cancelled || t.name::text;
            reply.answer := 'cancelled';
        else
            is_paused := t.paused;
            the_quarantine := t.quarantine;
            the_revisions := coalesce(t.crashed_revisions, case when t.quarantine is not null then array[''] end);
            -- An older release has named no revision, so its quarantine holds for the first one that meets it.
            if is_fresh and t.quarantine is not null and the_revisions[cardinality(the_revisions)] = '' then
                the_revisions := handover.with_revision(the_revisions, t.more->>'revision');
            end if;
            the_deaths := case when not is_fresh or t.paused or t.lease is null or t.awaits_turn then t.deaths
                when t.is_waiting then 0 else t.deaths + 1 end;
            if is_fresh and the_deaths >= (t.more->>'max_deaths')::integer then
                t.stays_paused := t.paused and (t.quarantine is null or t.stays_paused);
                is_paused := true;
                the_quarantine := format('its nodes died %s times in a row before its next checkpoint', t.more->>'max_deaths');
                the_revisions := handover.with_revision(the_revisions, t.revision);
            end if;
            -- Another revision may have the fix. A cluster that knows the run has its own rules for a quarantine.
            if the_quarantine is not null and not (is_fresh and coalesce(t.more->>'revision', '') = any (the_revisions)) then
                is_paused := is_paused and t.stays_paused;
                the_quarantine := null;
                the_deaths := case when is_fresh then 0 else the_deaths end;
            end if;
            if t.command = 'pause' and not is_repeated then
                -- The claimant keeps the paused task, so the resume must reach it.
                update handover.tasks
                set keeper = case when wake_at is null and not held then me else keeper end, quarantine = the_quarantine, deaths = the_deaths,
                    crashed_revisions = the_revisions
                where name = t.name;
                reply.answer := 'paused';
            elsif is_fresh and is_paused then
                update handover.tasks
                set paused = true, deaths = 0, quarantine = the_quarantine, crashed_revisions = the_revisions, stays_paused = t.stays_paused
                where name = t.name;
                reply.answer := 'paused';
            end if;
            if reply.answer = 'paused' then
                return next reply;
                continue;
            end if;
            reply.epoch := case when is_repeated then t.epoch else handover.next_epoch(generation, t.epoch) end;
            if reply.epoch is null then
                reply.answer := 'busy';
                return next reply;
                continue;
            end if;
            names := names || t.name::text;
            leases := leases || t.new_lease;
            epochs := epochs || reply.epoch;
            all_deaths := all_deaths || the_deaths;
            revisions := revisions || (t.more->>'revision');
            if the_revisions is distinct from t.crashed_revisions then
                update handover.tasks set crashed_revisions = the_revisions where name = t.name;
            end if;
            offer_is_current := t.offer_seq >= t.seq and case
                -- The answer was lost, and the row has since named the claimant as its owner.
                when t.offer_epoch = reply.epoch then true
                -- There is no earlier owner to compare with.
                when t.owner is null or t.offer_writer is null then true
                -- The checkpoint of a sleep is the newest, unless a failover has lost a later one.
                when t.lease is null then not same_generation and t.offer_seq > t.seq
                when t.offer_writer = t.owner then t.offer_lease >= t.lease
                -- A failover has lost the later claim.
                else not same_generation and t.offer_lease > t.lease
            end;
            accepted_offers := accepted_offers || offer_is_current;
            reply := case when offer_is_current then (t.at, 'holds', reply.epoch, null, null, null, null, null)::handover.reply
                else (t.at, 'holds_from', reply.epoch, null, null, t.seq, handover.whole_state(t.name, t.state), null)::handover.reply end;
            -- Not after one crash, because the count also rises when all nodes restart cleanly.
            reply.text_ := case when the_deaths <= 1 then null
                when t.more ? 'takes_turns' then concat_ws(' ', 'suspect', the_deaths, t.lived_ms) else 'suspect' end;
        end if;
        return next reply;
    end loop;
    if names is not null then
        update handover.tasks row_
        set stage = 'started', keeper = me, owner = me, lease = c.lease, epoch = c.epoch, deaths = c.deaths,
            revision = c.revision, is_waiting = false, awaits_turn = null,
            awake_at = case when c.deaths > 0 then now() end, lived_ms = case when c.deaths > 1 then row_.lived_ms end,
            -- A claim of a run that sleeps, or waits for its retry, may be a delayed one. The run then
            -- counts as held only from its next write, so that a poll with `again` recovers it.
            held = row_.wake_at is null and (row_.stage = 'started' or not row_.retried),
            offer_epoch = case when c.has_offer then c.epoch else row_.offer_epoch end,
            paused = row_.command is not distinct from 'pause', command = nullif(row_.command, 'resume'),
            quarantine = null, retried = false, wake_at = null, error = null, delete_after = null, ended_ms = null
        from unnest(names, leases, epochs, all_deaths, revisions, accepted_offers) c (name, lease, epoch, deaths, revision, has_offer)
        where row_.name = any (names) and row_.name = c.name collate "C";
    end if;
    if cancelled is not null then
        perform handover.obey_cancellations(me, cancelled);
    end if;
end $$;

-- Ends locked runs whose cancellation has waited for their holder.
create or replace function handover.obey_cancellations(me text, names text[]) returns void language plpgsql as $$
declare
    t record;
    one text;
begin
    foreach one in array names loop
        -- The cancellation of an ancestor may have ended the run meanwhile.
        select run, cancelling into t from handover.tasks where name = one;
        if t.cancelling is not null then
            perform handover.cancel_run(one, t.run, t.cancelling, me);
        end if;
    end loop;
end $$;

-- Serves the requests of a run's holder: 'keep', 'release', 'sleep', and the three ends.
create or replace function handover.checkpoint(me text, generation bigint, requests handover.request[], states bytea[], data bytea[])
returns setof handover.reply language plpgsql as $$
declare
    t record;
    r handover.request;
    reply handover.reply;
    same_generation boolean;
    is_owner boolean;
    is_end boolean;
    -- The accepted requests, each with its new epoch, and without the number of an outdated checkpoint.
    kept handover.request[];
    ended handover.request[];
    cancelled handover.request[];
    obeyed text[];
    sleeps_briefly boolean := false;
    has_begun_undo boolean := false;
    cancelled_sleepers text[];
begin
    -- Only an end conflicts with fenced transactions, and keeps them out.
    for t in
        select q as request, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling, command, undo
            from handover.tasks where name = q.name for no key update skip locked
        ) row_ on true where q.op in ('keep', 'release', 'sleep')
        union all
        select q, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling, command, undo
            from handover.tasks where name = q.name for update skip locked
        ) row_ on true where q.op not in ('keep', 'release', 'sleep')
    loop
        r := t.request;
        reply := (r.at, null, null, null, null, null, null, null);
        same_generation := coalesce(t.epoch >> 40 = generation, false);
        is_owner := coalesce(same_generation and t.owner = me and t.lease = r.lease, false);
        is_end := r.op in ('finished', 'failed', 'cancelled');
        if t.run is distinct from r.run then
            reply.answer := handover.refusal(r);
            -- The answer to this end was lost, and a follow-up has replaced the row since.
            if is_end and exists (select from handover.tasks
                where name = r.name and (previous_run, previous_stage, previous_owner) = (r.run, r.op, me)) then
                reply := (r.at, r.op, null, r.more->>'error', null, null, null, data[r.at]);
            end if;
        elsif t.delete_after is not null then
            reply := (r.at, t.stage, null, t.error, null, null, null, t.output);
        elsif r.op = 'sleep' and same_generation and t.owner = me and t.lease is null then
            reply := (r.at, 'holds', t.epoch, null, null, null, null, null);
        elsif (case
            when r.lease is null then same_generation and t.held and r.op <> 'cancelled'
            -- A claim after a sleep, or a delayed one, may have the same lease as the claim before.
            when is_owner then r.epoch >> 40 = generation and r.epoch < t.epoch
            else (t.owner, t.lease) is distinct from (me, r.lease) and (same_generation or t.epoch > r.epoch)
        end) then
            reply.answer := 'held';
            reply.text_ := t.owner;
        else
            if r.lease is not null then
                r.epoch := case when is_owner then t.epoch else handover.next_epoch(generation, t.epoch) end;
                if r.epoch is null then
                    reply.answer := 'busy';
                    return next reply;
                    continue;
                end if;
                r.seq := case when r.seq >= t.seq and r.op <> 'finished' then r.seq end;
                if r.seq is not null and r.more ? 'delta' then
                    states[r.at] := handover.store_delta(r.name, r.more->'delta', states[r.at]);
                    if states[r.at] is null then
                        reply.answer := 'no_base';
                        return next reply;
                        continue;
                    end if;
                end if;
                if r.seq is not null and r.more ? 'undo' then
                    t.undo := r.more->>'undo';
                    has_begun_undo := has_begun_undo or (t.undo <> 'pending' and t.cancelling is null);
                end if;
                if r.op = 'sleep' and r.more->'signals' <> '[]' and handover.has_signal(r.name, r.run, handover.texts(r.more->'signals')) then
                    r.more := r.more || '{"delay_s": 0}';
                end if;
                -- A mere question writes nothing, nor does an end that handover.finish writes.
                if not (is_owner and t.held and r.seq is null and (is_end or (r.op = 'keep' and r.more is null))) then
                    kept := kept || r;
                end if;
            end if;
            if r.op = 'cancelled' then
                cancelled := cancelled || r;
                reply.answer := 'cancelled';
            -- A failure must not undo a cancel: a retry would continue the run.
            elsif r.op = 'finished' or (is_end and (t.cancelling is null or t.undo = 'done')) then
                ended := ended || r;
                reply := (r.at, r.op, null, r.more->>'error', null, null, null, data[r.at]);
            elsif r.op <> 'keep' and t.cancelling is not null and t.undo is null then
                obeyed := obeyed || r.name::text;
                reply.answer := 'cancelled';
            else
                -- A command in the answer makes the node poll at once.
                reply := (r.at, 'holds', r.epoch, case when r.op = 'keep' then nullif(t.command, 'resume') end, null, null, null, null);
                sleeps_briefly := sleeps_briefly or (r.op = 'sleep' and (t.cancelling is not null or (r.more->>'delay_s')::float8 < 2));
                if r.op = 'sleep' and t.cancelling is not null then
                    cancelled_sleepers := cancelled_sleepers || r.name::text;
                end if;
            end if;
        end if;
        return next reply;
    end loop;
    if kept is not null then
        update handover.tasks row_
        set stage = 'started', owner = me, epoch = k.epoch, held = k.op not in ('release', 'sleep'), retried = false,
            keeper = case when k.op <> 'sleep' then me end,
            -- A poll's claim that goes back without a state must not count as a crash.
            lease = case when k.op = 'sleep' then null
                when k.op = 'release' and k.lease = 0 and row_.was_claimed_by_poll and k.seq is null and row_.state is null then null
                else k.lease end,
            wake_at = case when k.op <> 'sleep' then null when row_.cancelling is not null then 'epoch'
                else clock_timestamp() + (k.more->>'delay_s')::float8 * interval '1 second' end,
            undo = coalesce(case when k.seq is not null then k.more->>'undo' end, row_.undo),
            listens = k.op = 'sleep' and (k.more->>'listens')::boolean,
            awaits = case when k.op = 'sleep' and k.more->'signals' <> '[]' then handover.texts(k.more->'signals') end,
            error = case when k.op = 'sleep' then k.more->>'error' end,
            deaths = case when k.op in ('release', 'sleep') or k.seq > row_.seq then 0 else row_.deaths end,
            crashed_revisions = case when k.seq > row_.seq and row_.quarantine is null then null else row_.crashed_revisions end,
            is_waiting = coalesce((k.more->>'waiting')::boolean, row_.is_waiting),
            awaits_turn = case when k.more ? 'waiting' then k.more ? 'turn' else row_.awaits_turn end,
            awake_at = case when k.more ? 'waiting' then now() else row_.awake_at end,
            seq = coalesce(k.seq, row_.seq), state = case when k.seq is null then row_.state else states[k.at] end
        from unnest(kept) k
        where row_.name = any (array(select name from unnest(kept))) and row_.name = k.name;
        if cancelled_sleepers is not null then
            perform handover.queue_undos(array(select ctid from handover.tasks where name = any (cancelled_sleepers)));
        end if;
        -- A run that has begun to undo by itself keeps its follow-up, and its end names the retention.
        if has_begun_undo then
            update handover.tasks set cancelling = interval '7 days', paused = false, command = null
            where name = any (array(select name from unnest(kept))) and undo <> 'pending' and cancelling is null;
        end if;
    end if;
    if ended is not null then
        perform handover.finish(array_agg(name), array_agg(op), array_agg(data[at]), array_agg(more->>'error'),
            array_agg(handover.retention(more)))
        from unnest(ended);
        perform handover.close_inboxes(array(select name::text from unnest(ended)));
        -- A finished run keeps its last progress, and a flow its record, in the place of its state.
        if exists (select from unnest(ended) e where e.op = 'finished' and states[e.at] is not null) then
            update handover.tasks row_ set state = states[e.at] from unnest(ended) e
            where row_.name = any (array(select name from unnest(ended))) and row_.name = e.name
                and e.op = 'finished' and states[e.at] is not null;
        end if;
    end if;
    if obeyed is not null then
        perform handover.obey_cancellations(me, obeyed);
    end if;
    foreach r in array coalesce(cancelled, '{}') loop
        if (select delete_after is null from handover.tasks where name = r.name) then
            -- Only the holder ends a run with undos. If another node has ended it in gossip, it starts again.
            update handover.tasks
            set undo = case when r.lease is null then undo end, retried = true, keeper = case when held then keeper end
            where name = r.name and undo is not null;
            perform handover.cancel_run(r.name, r.run, handover.retention(r.more), case when r.lease is not null then me end);
        end if;
    end loop;
    -- The nodes learn of a later wake time from their next heartbeat.
    if sleeps_briefly then
        perform handover.notify();
    end if;
end $$;

-- The entry point for a batch. Here and in poll_3 each statement is planned once. A plan from the
-- time of an empty table must use the indexes too.
create or replace function handover.write_2(
    me text, ops text[], names text[], runs uuid[], leases bigint[], epochs bigint[], seqs bigint[],
    states bytea[], data bytea[], nodes bytea[], more text[], seen bigint
) returns table (answer text, epoch bigint, text_ text, run uuid, seq bigint, state bytea, output bytea)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    generation bigint := handover.checked_generation(seen);
    creates handover.request[];
    claims handover.request[];
    checkpoints handover.request[];
    commands handover.request[];
    created handover.reply[];
    finished integer[];
begin
    if not pg_try_advisory_xact_lock(1751215717, hashtext(me)) then
        perform handover.await_previous_write(me);
    end if;
    -- An epoch that a crash of the server took back would be given twice.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'local', true);
    end if;
    -- An empty batch returns once all earlier commits are durable. Only a commit that writes waits
    -- for the disk and for a synchronous standby.
    if cardinality(ops) = 0 then
        insert into handover.notices (keeper, name, run) values (me, '', gen_random_uuid());
        delete from handover.notices where keeper = me and name = '';
    end if;
    if 'finished' = any (ops) then
        finished := handover.finish_plain_runs(me, generation, ops, names, runs, leases, epochs, states, data, more);
        if cardinality(finished) = cardinality(ops) then
            return query select 'finished', null::bigint, null, null::uuid, null::bigint, null::bytea, unnest(data);
            return;
        end if;
    end if;
    select
        array_agg(r) filter (where op in ('enqueue', 'start')
            or (op = 'claim' and w.run is distinct from (select t.run from handover.tasks t where t.name = w.name collate "C"))),
        array_agg(r) filter (where op = 'claim'),
        array_agg(r) filter (where op in ('keep', 'release', 'sleep', 'finished', 'failed', 'cancelled')),
        array_agg(r) filter (where op in ('pause', 'wake', 'mark_paused', 'resume', 'cancel', 'retry', 'signal', 'consume'))
    into creates, claims, checkpoints, commands
    from unnest(ops, names, runs, leases, epochs, seqs, more) with ordinality w (op, name, run, lease, epoch, seq, more_, at),
        lateral (select (at, op, name, w.run, lease, w.epoch, w.seq, more_::jsonb)::handover.request offset 0) made (r)
    where (at = any (finished)) is not true;
    if creates is not null then
        created := handover.create_runs(me, creates, data, nodes);
        claims := (select array_agg(c) from unnest(claims) c
            where c.at <> all (array(select at from unnest(created) m where m.answer = 'busy')));
    end if;
    return query
    select r.answer, r.epoch, r.text_, r.run, r.seq, r.state, r.output from (
        select * from unnest(created) m where ops[m.at] <> 'claim' or m.answer = 'busy'
        union all
        select at, 'finished', null, null, null, null, null, data[at] from unnest(finished) at
        union all
        select * from handover.claim(me, generation, claims) where claims is not null
        union all
        select * from handover.checkpoint(me, generation, checkpoints, states, data) where checkpoints is not null
        union all
        select (one).* from (
            select case when c.op in ('signal', 'consume') then handover.change_inbox(c, data[c.at]) else handover.command(generation, c) end
            from unnest(commands) c offset 0) served (one)
    ) r order by r.at;
end $$;
