-- Version 3 of the schema. Nodes that know only version 1 or 2 keep working. Apply this file in one transaction.

do $$
begin
    perform pg_advisory_xact_lock(1751215716, 1);
    if (select version from handover.meta) <> 2 then
        raise exception 'handover: the schema is not at version 2' using errcode = 'duplicate_object';
    end if;
end $$;

---------------------------------------------------------------------------------------------------
-- Tables

---------------------------------------------------------------------------------------------------
-- New and changed functions, copied from the folder `functions`

---------------------------------------------------------------------------------------------------
-- The version

update handover.meta set version = 3;
